//! Connection options. Each flag stands for an environment variable, which the library parses.
//!
//! The doc comments of the flags become `--help` text and man pages.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use leasehold::{Client, ClientBuilder, Error};

use crate::failure::{Failure, Result, USAGE, describe_as, flag};

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct Connection {
    /// Server, such as redis://host:6379 [env: LEASEHOLD_URL, then REDIS_URL]
    ///
    /// Use redis://[user:password@]host[:port][/db], rediss:// for TLS, or redis+unix:///path.
    /// Arguments are visible to other local users, so prefer the variable if the URL contains a
    /// password. Percent-encode any of %/?#@, in a password.
    #[arg(long, global = true)]
    pub(crate) url: Option<String>,
    /// Sentinel service name, followed by the sentinel addresses [env: LEASEHOLD_SENTINEL]
    #[arg(
        long,
        global = true,
        value_delimiter = ',',
        value_name = "SERVICE,ADDRESS,…"
    )]
    pub(crate) sentinel: Vec<String>,
    /// Redis Cluster seed nodes [env: LEASEHOLD_CLUSTER]
    #[arg(long, global = true, value_delimiter = ',', value_name = "URL,…")]
    pub(crate) cluster: Vec<String>,
    /// Independent Redlock nodes, a majority of which must grant each lock
    /// [env: LEASEHOLD_REDLOCK]
    #[arg(long, global = true, value_delimiter = ',', value_name = "URL,…")]
    pub(crate) redlock: Vec<String>,
    /// ACL user for --password-file [env: LEASEHOLD_USER]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// File containing the password or token, read for each new connection
    /// [env: LEASEHOLD_PASSWORD_FILE]
    ///
    /// This overrides the URL's password, except for sentinels. Trailing newlines are ignored.
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// Root certificates (PEM) to trust instead of the system's [env: LEASEHOLD_CACERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// Client certificate chain (PEM) for mutual TLS [env: LEASEHOLD_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Unencrypted private key (PEM) for --cert [env: LEASEHOLD_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Skip verification of the server's certificate, which allows impersonation
    /// [env: LEASEHOLD_INSECURE]
    #[arg(long, global = true)]
    pub(crate) insecure: bool,
    /// Rewrite an address that a cluster or sentinel announces (repeatable)
    /// [env: LEASEHOLD_MAP_ADDRESS]
    ///
    /// Each side is HOST or HOST:PORT. In FROM, * matches any host. If TO has no port, the
    /// announced one is kept. The first matching rule applies. Put IPv6 addresses in brackets, and
    /// separate rules with commas.
    #[arg(long, global = true, value_name = "FROM=TO", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) map_address: Vec<String>,
    /// Timeout for establishing a connection [default: 1s] [env: LEASEHOLD_CONNECT_TIMEOUT]
    #[arg(long, global = true, value_name = "DURATION", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) connect_timeout: Option<String>,
    /// Timeout for one round trip [default: 2s] [env: LEASEHOLD_IO_TIMEOUT]
    #[arg(long, global = true, value_name = "DURATION", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) io_timeout: Option<String>,
    /// Label that identifies this holder or waiter [default: the command's name]
    /// [env: LEASEHOLD_LABEL]
    #[arg(long, global = true, value_name = "TEXT")]
    pub(crate) label: Option<String>,
    /// Number of replicas that must acknowledge a lease [env: LEASEHOLD_MIN_REPLICAS]
    #[arg(long, global = true, value_name = "NUMBER", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) min_replicas: Option<String>,
    /// Refuse locks for --max-ttl plus one minute after a server restart (set on every client)
    /// [env: LEASEHOLD_RESTART_QUARANTINE]
    #[arg(long, global = true)]
    pub(crate) restart_quarantine: bool,
    /// Maximum TTL of any client, for --redlock and --restart-quarantine [default: 60s]
    /// [env: LEASEHOLD_MAX_TTL]
    #[arg(long, global = true, value_name = "DURATION", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) max_ttl: Option<String>,
    /// Prefix for all lock names [env: LEASEHOLD_NAMESPACE]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// Log lock events to standard error
    #[arg(long, global = true)]
    pub(crate) verbose: bool,
}

/// A variable, and the value of its flag if that was given.
type Flag = (&'static str, Option<OsString>);

impl Connection {
    /// Returns a builder configured by the flags and, where they are absent, by the environment.
    pub(crate) fn builder(&self) -> Result<ClientBuilder> {
        let (servers, options) = (self.server_flags(), self.option_flags());
        let server_count = servers.iter().filter(|(_, value)| value.is_some()).count();
        if server_count > 1 {
            let message = "use only one of --url, --sentinel, --cluster and --redlock";
            return Err(Failure::new(USAGE, message));
        }
        let lookup = |name: &str| {
            let find = |flags: &[Flag]| flags.iter().find(|flag| flag.0 == name).cloned();
            if let Some((_, value)) = find(&options) {
                value.or_else(|| env::var_os(name))
            } else if server_count == 0 {
                env::var_os(name)
            } else {
                // A flag that selects the servers overrides all variables that do.
                find(&servers)?.1
            }
        };
        ClientBuilder::from_variables(lookup).map_err(|error| self.explain(error))
    }

    pub(crate) fn build(&self, builder: ClientBuilder) -> Result<Client> {
        builder.build().map_err(|error| self.explain(error))
    }

    pub(crate) fn client(&self) -> Result<Client> {
        self.build(self.builder()?)
    }

    /// Names the variable instead of its flag if an invalid value came from the environment.
    fn explain(&self, error: Error) -> Failure {
        let Some(option) = error.option() else {
            return error.into();
        };
        if option == "REDIS_URL" {
            return Failure::new(USAGE, describe_as(&error, Some(option.into())));
        }
        let culprits = flag(option);
        let mut flags = self.server_flags().into_iter().chain(self.option_flags());
        match flags.find(|(variable, _)| culprits.split(' ').any(|word| word == flag(variable))) {
            Some((variable, None)) if is_set(variable) => {
                Failure::new(USAGE, describe_as(&error, Some(variable.into())))
            }
            _ => error.into(),
        }
    }

    /// Whether a flag or variable sets the label.
    pub(crate) fn has_label(&self) -> bool {
        self.label.is_some() || is_set("LEASEHOLD_LABEL")
    }

    fn server_flags(&self) -> [Flag; 4] {
        [
            ("LEASEHOLD_URL", value(&self.url)),
            ("LEASEHOLD_SENTINEL", list(&self.sentinel)),
            ("LEASEHOLD_CLUSTER", list(&self.cluster)),
            ("LEASEHOLD_REDLOCK", list(&self.redlock)),
        ]
    }

    fn option_flags(&self) -> [Flag; 14] {
        let switch = |is_on: bool| is_on.then(|| "true".into());
        let quarantine = switch(self.restart_quarantine);
        [
            ("LEASEHOLD_USER", value(&self.user)),
            ("LEASEHOLD_PASSWORD_FILE", value(&self.password_file)),
            ("LEASEHOLD_CACERT", value(&self.cacert)),
            ("LEASEHOLD_CERT", value(&self.cert)),
            ("LEASEHOLD_KEY", value(&self.key)),
            ("LEASEHOLD_INSECURE", switch(self.insecure)),
            ("LEASEHOLD_MAP_ADDRESS", list(&self.map_address)),
            ("LEASEHOLD_CONNECT_TIMEOUT", value(&self.connect_timeout)),
            ("LEASEHOLD_IO_TIMEOUT", value(&self.io_timeout)),
            ("LEASEHOLD_LABEL", value(&self.label)),
            ("LEASEHOLD_MIN_REPLICAS", value(&self.min_replicas)),
            ("LEASEHOLD_RESTART_QUARANTINE", quarantine),
            ("LEASEHOLD_MAX_TTL", value(&self.max_ttl)),
            ("LEASEHOLD_NAMESPACE", value(&self.namespace)),
        ]
    }
}

fn value(flag: &Option<impl Into<OsString> + Clone>) -> Option<OsString> {
    flag.clone().map(Into::into)
}

fn list(items: &[String]) -> Option<OsString> {
    (!items.is_empty()).then(|| items.join(",").into())
}

fn is_set(variable: &str) -> bool {
    env::var_os(variable).is_some_and(|value| !value.is_empty())
}
