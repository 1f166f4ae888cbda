//! Connection options. Each flag stands for an environment variable, which the library parses.
//!
//! The doc comments of the flags become `--help` text and man pages.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::ArgMatches;
use clap::builder::NonEmptyStringValueParser;
use clap::parser::ValueSource;
use leasehold::__private::{self, FALLBACK_VARIABLE, SERVER_VARIABLES};
use leasehold::{Client, ClientBuilder, Error};

use crate::failure::{Failure, Result, USAGE, is_set, problem_and_advice_for};
use crate::nested::{self, ChosenByFlags, ChosenServers};
use crate::settings;

// Each flag that stands for a variable needs a row in `settings`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct Flags {
    /// Server, such as redis://host:6379 [env: LEASEHOLD_URL, then REDIS_URL]
    ///
    /// Use redis://[user:password@]host[:port][/db], rediss:// for TLS, or redis+unix:///path.
    /// Arguments are visible to other local users, so prefer the variable if the URL contains a
    /// password. Percent-encode any of %/?#@, in a password.
    #[arg(long, global = true)]
    url: Option<String>,
    /// Sentinel service name, followed by the sentinel addresses [env: LEASEHOLD_SENTINEL]
    #[arg(
        long,
        global = true,
        value_delimiter = ',',
        value_name = "SERVICE,ADDRESS,…"
    )]
    sentinel: Vec<String>,
    /// Redis Cluster seed nodes [env: LEASEHOLD_CLUSTER]
    #[arg(long, global = true, value_delimiter = ',', value_name = "URL,…")]
    cluster: Vec<String>,
    /// Independent Redlock nodes, a majority of which must grant each lock
    /// [env: LEASEHOLD_REDLOCK]
    #[arg(long, global = true, value_delimiter = ',', value_name = "URL,…")]
    redlock: Vec<String>,
    /// ACL user for --password-file [env: LEASEHOLD_USER]
    #[arg(long, global = true, value_name = "NAME")]
    user: Option<String>,
    /// File containing the password or token, read for each new connection
    /// [env: LEASEHOLD_PASSWORD_FILE]
    ///
    /// This overrides the URL's password, except for sentinels. Blank lines around it are ignored.
    #[arg(long, global = true, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Root certificates (PEM) to trust instead of the system's [env: LEASEHOLD_CACERT]
    #[arg(long, global = true, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate chain (PEM) for mutual TLS, read only at startup [env: LEASEHOLD_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Unencrypted private key (PEM) for --cert [env: LEASEHOLD_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Skip verification of the server's certificate, which allows impersonation (conflicts with
    /// --cacert) [env: LEASEHOLD_INSECURE]
    #[arg(long, global = true)]
    insecure: bool,
    /// Rewrite an address that a cluster or sentinel announces (repeatable)
    /// [env: LEASEHOLD_MAP_ADDRESS]
    ///
    /// Each side is HOST or HOST:PORT. In FROM, * matches any host. If TO has no port, the
    /// announced one is kept. The first matching rule applies. Put IPv6 addresses in brackets, and
    /// separate rules with commas.
    #[arg(long, global = true, value_name = "FROM=TO", value_parser = NonEmptyStringValueParser::new())]
    map_address: Vec<String>,
    /// Timeout for establishing a connection [default: 2s] [env: LEASEHOLD_CONNECT_TIMEOUT]
    #[arg(long, global = true, value_name = "DURATION", value_parser = NonEmptyStringValueParser::new())]
    connect_timeout: Option<String>,
    /// Timeout for one round trip [default: 2s] [env: LEASEHOLD_IO_TIMEOUT]
    #[arg(long, global = true, value_name = "DURATION", value_parser = NonEmptyStringValueParser::new())]
    io_timeout: Option<String>,
    /// Label that identifies this holder or waiter [default: the command's name]
    /// [env: LEASEHOLD_LABEL]
    #[arg(long, global = true, value_name = "TEXT")]
    label: Option<String>,
    /// Number of replicas that must acknowledge a lease; run one more, or locks expire when a
    /// server fails [env: LEASEHOLD_MIN_REPLICAS]
    ///
    /// Unless this is 0, leasehold also waits for every replica that is in sync, even with --url.
    /// If one has failed, that can outlast --wait by a few seconds.
    #[arg(long, global = true, value_name = "NUMBER", value_parser = NonEmptyStringValueParser::new())]
    min_replicas: Option<String>,
    /// Use a server even if it may evict keys, which can give a lock two holders or repeat a job
    /// [env: LEASEHOLD_ALLOW_EVICTION]
    #[arg(long, global = true)]
    allow_eviction: bool,
    /// Refuse locks for --max-ttl plus one minute after a server restart (set on every client)
    /// [env: LEASEHOLD_RESTART_QUARANTINE]
    #[arg(long, global = true)]
    restart_quarantine: bool,
    /// Maximum TTL of any client, for --redlock and --restart-quarantine [default: 60s]
    /// [env: LEASEHOLD_MAX_TTL]
    #[arg(long, global = true, value_name = "DURATION", value_parser = NonEmptyStringValueParser::new())]
    max_ttl: Option<String>,
    /// Prefix for all lock names [env: LEASEHOLD_NAMESPACE]
    #[arg(long, global = true, value_name = "NAME")]
    namespace: Option<String>,
    /// Log lock events to standard error
    #[arg(long, global = true, overrides_with = "verbose")]
    verbose: bool,
}

/// The values of the [`Flags`].
pub(crate) struct ConnectionArgs(pub(crate) ArgMatches);

impl ConnectionArgs {
    pub(crate) fn is_verbose(&self) -> bool {
        self.0.get_flag("verbose")
    }

    /// Returns a builder configured by the flags and, where they are absent, by the environment.
    pub(crate) fn builder(&self) -> Result<ClientBuilder> {
        let server_count = SERVER_VARIABLES
            .iter()
            .filter_map(|name| self.value(name))
            .count();
        if server_count > 1 {
            let message = "use only one of --url, --sentinel, --cluster and --redlock";
            return Err(Failure::new(USAGE, message));
        }
        let lookup = |name: &str| {
            // A flag that selects the servers overrides all variables that do.
            if server_count > 0 && (SERVER_VARIABLES.contains(&name) || name == FALLBACK_VARIABLE) {
                return self.value(name);
            }
            self.value(name).or_else(|| env::var_os(name))
        };
        __private::builder_from(lookup).map_err(|error| self.explain(error))
    }

    /// Creates the client, and fails if it misses a flag of an enclosing call.
    pub(crate) fn build(&self, builder: ClientBuilder) -> Result<Client> {
        let client = builder.build().map_err(|error| self.explain(error))?;
        nested::check_flags(&client, &self.chosen_by_flags(&client))?;
        Ok(client)
    }

    pub(crate) fn client(&self) -> Result<Client> {
        self.build(self.builder()?)
    }

    /// Names the variable instead of its flag if an invalid value came from the environment.
    fn explain(&self, error: Error) -> Failure {
        if let Some(setting) = __private::option(&error).and_then(settings::find)
            && let Some(variable) = setting.variable
            && self.value(variable).is_none()
            && is_set(variable)
        {
            return Failure::new(USAGE, problem_and_advice_for(&error, Some(variable)));
        }
        error.into()
    }

    /// Whether a flag or variable sets the label.
    pub(crate) fn has_label(&self) -> bool {
        self.value("LEASEHOLD_LABEL").is_some() || is_set("LEASEHOLD_LABEL")
    }

    /// Returns the namespace and the servers of `client`, where a flag has chosen them.
    pub(crate) fn chosen_by_flags(&self, client: &Client) -> ChosenByFlags {
        let has_namespace = self.value("LEASEHOLD_NAMESPACE").is_some();
        let server = SERVER_VARIABLES
            .into_iter()
            .find(|name| self.value(name).is_some());
        ChosenByFlags {
            namespace: has_namespace.then(|| __private::namespace(client).to_owned()),
            servers: server.map(|variable| ChosenServers {
                flag: settings::flag(variable).to_owned(),
                addresses: __private::servers(client).to_owned(),
            }),
        }
    }

    /// Returns the value of the flag that stands for `variable`, if that flag was given.
    fn value(&self, variable: &str) -> Option<OsString> {
        // clap identifies `--max-ttl` by its field, `max_ttl`.
        let flag = settings::find(variable)?.flag;
        let id = flag.trim_start_matches('-').replace('-', "_");
        let values: Vec<_> = self.0.try_get_raw(&id).ok()??.collect();
        let is_given = self.0.value_source(&id) == Some(ValueSource::CommandLine);
        is_given.then(|| values.join(OsStr::new(",")))
    }
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    /// Without its row, a flag would be accepted and then ignored.
    #[test]
    fn every_flag_stands_for_the_variable_that_its_help_names() {
        let parser = Flags::augment_args(clap::Command::new("leasehold"));
        for arg in parser
            .get_arguments()
            .filter(|arg| arg.get_id() != "verbose")
        {
            let help = arg.get_help().unwrap().to_string();
            let (_, variables) = help.split_once("[env: ").unwrap();
            let (variable, _) = variables.split_once([',', ']']).unwrap();
            assert_eq!(
                settings::flag(variable),
                format!("--{}", arg.get_long().unwrap())
            );
        }
    }
}
