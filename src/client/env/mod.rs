//! The environment variables that configure a client. The CLI's flags are parsed here too, so that
//! a setting means the same to a program and to a script that share a lock.
//!
//! Errors name the variable but never quote its value, which may be a secret.

mod address_map;
#[cfg(feature = "tls-no-provider")]
mod certificates;
mod duration;
mod files;

use std::ffi::OsString;
use std::fmt::Display;
use std::path::PathBuf;

pub use self::duration::parse_duration;
use self::files::Input;
use crate::client::builder::ClientBuilder;
use crate::error::{Error, Remedy, Result};
use crate::transport::Credentials;
use crate::util::text::trim_variable;

/// Mutually exclusive variables that select the topology.
pub const SERVER_VARIABLES: [&str; 4] = [
    "LEASEHOLD_URL",
    "LEASEHOLD_SENTINEL",
    "LEASEHOLD_CLUSTER",
    "LEASEHOLD_REDLOCK",
];
/// Selects a standalone server if none of the [`SERVER_VARIABLES`] is set.
pub const FALLBACK_VARIABLE: &str = "REDIS_URL";

impl ClientBuilder {
    /// Creates a builder from the same environment variables as the CLI.
    ///
    /// Set one of these variables to select the servers. If none is set, `REDIS_URL` is used.
    ///
    /// - `LEASEHOLD_URL`: the URL of a standalone server.
    /// - `LEASEHOLD_SENTINEL`: the service name followed by the sentinels, comma-separated.
    /// - `LEASEHOLD_CLUSTER`: comma-separated URLs of seed nodes.
    /// - `LEASEHOLD_REDLOCK`: comma-separated URLs of Redlock nodes.
    ///
    /// The remaining variables are optional. An empty variable counts as unset, and whitespace
    /// around a value is ignored, except in a namespace or a user name. To override a variable,
    /// call the corresponding method on the returned builder.
    ///
    /// | Variable | Sets | Value |
    /// |---|---|---|
    /// | `LEASEHOLD_NAMESPACE` | [`namespace`](Self::namespace) | Text |
    /// | `LEASEHOLD_LABEL` | [`label`](Self::label) | Text |
    /// | `LEASEHOLD_MIN_REPLICAS` | [`min_replicas`](Self::min_replicas) | A number |
    /// | `LEASEHOLD_ALLOW_EVICTION` | [`allow_eviction`](Self::allow_eviction) | `true` or `false` |
    /// | `LEASEHOLD_RESTART_QUARANTINE` | [`restart_quarantine`](Self::restart_quarantine) | `true` or `false` |
    /// | `LEASEHOLD_MAX_TTL` | [`max_ttl`](Self::max_ttl) | Seconds (`0.5`) or units (`1m 30s`) |
    /// | `LEASEHOLD_CONNECT_TIMEOUT` | [`connect_timeout`](Self::connect_timeout) | Seconds or units |
    /// | `LEASEHOLD_IO_TIMEOUT` | [`io_timeout`](Self::io_timeout) | Seconds or units |
    /// | `LEASEHOLD_MAP_ADDRESS` | [`address_mapping`](Self::address_mapping) | Comma-separated `FROM=TO` rules |
    /// | `LEASEHOLD_PASSWORD_FILE` | [`credentials_provider`](Self::credentials_provider) | A file, read for each new connection |
    /// | `LEASEHOLD_USER` | The user for that password | Text |
    /// | `LEASEHOLD_CACERT` | `tls_roots` | A PEM file |
    /// | `LEASEHOLD_CERT`, `LEASEHOLD_KEY` | `tls_identity` | PEM files |
    /// | `LEASEHOLD_INSECURE` | `tls_insecure` | `true` or `false` |
    ///
    /// In `LEASEHOLD_MAP_ADDRESS`, a rule such as `10.0.0.5:6379=cache.example.com:7001` replaces
    /// the address on the left with the one on the right. The first matching rule applies. Each
    /// side is `HOST` or `HOST:PORT`, with IPv6 addresses in brackets. On the left, `*` matches any
    /// host. If the right side has no port, the port is unchanged.
    ///
    /// # Errors
    ///
    /// - [`InvalidOptions`](crate::ErrorKind::InvalidOptions) if no variable or several select the
    ///   servers, a value is malformed, or a file is unreadable or invalid.
    /// - [`Unsupported`](crate::ErrorKind::Unsupported) if a TLS variable is set without the Cargo
    ///   feature that it needs.
    pub fn from_env() -> Result<ClientBuilder> {
        Variables(&|name| std::env::var_os(name)).builder()
    }
}

/// Looks up variables by name.
pub(crate) struct Variables<'a>(pub(crate) &'a dyn Fn(&str) -> Option<OsString>);

impl Variables<'_> {
    pub(crate) fn builder(&self) -> Result<ClientBuilder> {
        let mut builder = self.servers()?;
        if let Some(namespace) = self.verbatim("LEASEHOLD_NAMESPACE")? {
            builder = builder.namespace(&namespace);
        }
        if let Some(label) = self.text("LEASEHOLD_LABEL")? {
            builder = builder.label(&label);
        }
        if let Some(replicas) = self.parse("LEASEHOLD_MIN_REPLICAS", str::parse)? {
            builder = builder.min_replicas(replicas);
        }
        if let Some(allowed) = self.parse("LEASEHOLD_ALLOW_EVICTION", parse_bool)? {
            builder = builder.allow_eviction(allowed);
        }
        if let Some(enabled) = self.parse("LEASEHOLD_RESTART_QUARANTINE", parse_bool)? {
            builder = builder.restart_quarantine(enabled);
        }
        if let Some(max) = self.parse("LEASEHOLD_MAX_TTL", parse_duration)? {
            builder = builder.max_ttl(max);
        }
        if let Some(timeout) = self.parse("LEASEHOLD_CONNECT_TIMEOUT", parse_duration)? {
            builder = builder.connect_timeout(timeout);
        }
        if let Some(timeout) = self.parse("LEASEHOLD_IO_TIMEOUT", parse_duration)? {
            builder = builder.io_timeout(timeout);
        }
        if let Some(rules) = self.parse("LEASEHOLD_MAP_ADDRESS", address_map::parse_list)? {
            builder =
                builder.address_mapping(move |host, port| address_map::apply(&rules, host, port));
        }
        builder = self.with_certificates(builder)?;
        builder = self.with_verification(builder)?;
        self.with_credentials(builder)
    }

    fn servers(&self) -> Result<ClientBuilder> {
        let mut set = SERVER_VARIABLES.into_iter().filter(|name| self.has(name));
        let name = set.next().unwrap_or(FALLBACK_VARIABLE);
        if let Some(other) = set.next() {
            let message = format!("mutually exclusive with {other}");
            return Err(invalid(name, message).with_hint("set only one of them"));
        }
        let Some(value) = self.text(name)? else {
            let message = "no server was specified in LEASEHOLD_URL or REDIS_URL";
            let hint = "set LEASEHOLD_URL to redis://host:6379/";
            return Err(Error::invalid(message).suggesting(Remedy::ServerUrl, hint));
        };
        let builder = ClientBuilder::default();
        let mut parts = value.split_terminator(',').map(str::trim);
        Ok(match name {
            "LEASEHOLD_SENTINEL" => builder.sentinel(parts.next().unwrap_or_default(), parts),
            "LEASEHOLD_CLUSTER" => builder.cluster(parts),
            "LEASEHOLD_REDLOCK" => builder.redlock(parts),
            _ => builder.url(&value),
        })
    }

    #[cfg(feature = "tls-no-provider")]
    fn with_certificates(&self, mut builder: ClientBuilder) -> Result<ClientBuilder> {
        if let Some(roots) = self.file("LEASEHOLD_CACERT") {
            builder = builder.tls_roots(certificates::roots(&roots)?);
        }
        match (self.file("LEASEHOLD_CERT"), self.file("LEASEHOLD_KEY")) {
            (Some(cert), Some(key)) => {
                let (cert, key) = certificates::identity(&cert, &key)?;
                Ok(builder.tls_identity(cert, key))
            }
            (None, None) => Ok(builder),
            (Some(_), None) => Err(invalid("LEASEHOLD_KEY", "required with a certificate")),
            (None, Some(_)) => Err(invalid("LEASEHOLD_CERT", "required with a private key")),
        }
    }

    #[cfg(not(feature = "tls-no-provider"))]
    fn with_certificates(&self, builder: ClientBuilder) -> Result<ClientBuilder> {
        let names = ["LEASEHOLD_CACERT", "LEASEHOLD_CERT", "LEASEHOLD_KEY"];
        match names.into_iter().find(|name| self.has(name)) {
            Some(name) => Err(missing_feature(name, "tls")),
            None => Ok(builder),
        }
    }

    fn with_verification(&self, builder: ClientBuilder) -> Result<ClientBuilder> {
        match self.parse("LEASEHOLD_INSECURE", parse_bool)? {
            #[cfg(feature = "tls-insecure")]
            Some(true) => Ok(builder.tls_insecure(true)),
            #[cfg(not(feature = "tls-insecure"))]
            Some(true) => Err(missing_feature("LEASEHOLD_INSECURE", "tls-insecure")),
            Some(false) | None => Ok(builder),
        }
    }

    fn with_credentials(&self, builder: ClientBuilder) -> Result<ClientBuilder> {
        let user = self.verbatim("LEASEHOLD_USER")?;
        let Some(file) = self.file("LEASEHOLD_PASSWORD_FILE") else {
            if user.is_some() {
                return Err(invalid("LEASEHOLD_PASSWORD_FILE", "required with a user"));
            }
            return Ok(builder);
        };
        // Report a bad file now, rather than as a failure to connect.
        file.password()?;
        Ok(builder.credentials_provider(move || {
            // The variable was valid, so only the file can be at fault now.
            let password = file.password().map_err(|e| e.message().to_owned())?;
            let credentials = Credentials::new(password);
            Ok(match &user {
                Some(user) => credentials.with_username(user),
                None => credentials,
            })
        }))
    }

    /// Trims the value, and treats an empty one as unset.
    fn get(&self, name: &str) -> Option<OsString> {
        self.0(name).and_then(trim_variable)
    }

    fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    fn file(&self, name: &'static str) -> Option<Input> {
        let path = PathBuf::from(self.get(name)?);
        Some(Input { name, path })
    }

    fn text(&self, name: &'static str) -> Result<Option<String>> {
        to_text(name, self.get(name))
    }

    /// Returns a value that identifies something, and so is never altered.
    fn verbatim(&self, name: &'static str) -> Result<Option<String>> {
        to_text(name, self.0(name).filter(|value| !value.is_empty()))
    }

    fn parse<T, E: Display>(
        &self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>> {
        let value = self.text(name)?.as_deref().map(parse).transpose();
        value.map_err(|problem| invalid(name, problem.to_string()))
    }
}

fn to_text(name: &'static str, value: Option<OsString>) -> Result<Option<String>> {
    let text = value.map(OsString::into_string).transpose();
    text.map_err(|_| invalid(name, "not valid UTF-8"))
}

fn parse_bool(text: &str) -> Result<bool, &'static str> {
    match &*text.to_ascii_lowercase() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("expected true or false"),
    }
}

fn invalid(name: &'static str, message: impl Into<String>) -> Error {
    Error::invalid(message).for_option(name)
}

#[cfg(not(feature = "tls-insecure"))]
fn missing_feature(name: &'static str, feature: &str) -> Error {
    let message = format!("requires the Cargo feature `{feature}`");
    Error::new(crate::ErrorKind::Unsupported, message).for_option(name)
}

#[cfg(not(feature = "tls-no-provider"))]
#[cfg(test)]
mod tests {

    use crate::ErrorKind;

    #[test]
    fn tls_variable_requires_its_feature() {
        for variable in ["CACERT", "CERT", "KEY", "INSECURE"] {
            let variable = format!("LEASEHOLD_{variable}");
            let lookup = |name: &str| (name == variable || name == "REDIS_URL").then(|| "1".into());
            let error = super::Variables(&lookup).builder().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert_eq!(error.option(), Some(&*variable));
        }
    }
}
