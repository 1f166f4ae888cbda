//! Client configuration. Each flag stands for an environment variable, which the library parses.

use std::env;
use std::ffi::OsString;

use leasehold::{Client, ClientBuilder, Error};

use crate::args::Connection;
use crate::failure::{Failure, Result, USAGE};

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
        ClientBuilder::from_variables(lookup).map_err(|error| explain(error, &options))
    }

    pub(crate) fn client(&self) -> Result<Client> {
        Ok(self.builder()?.build()?)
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

/// Names the flag in place of each variable, unless the value came from that variable.
fn explain(error: Error, flags: &[Flag]) -> Failure {
    if error.option().is_none() {
        return error.into();
    }
    let mut message = error.to_string();
    for (variable, value) in flags {
        if value.is_some() || !is_set(variable) {
            let flag = variable.replace("LEASEHOLD_", "--").replace('_', "-");
            message = message.replacen(variable, &flag.to_lowercase(), 1);
        }
    }
    Failure::new(USAGE, message)
}
