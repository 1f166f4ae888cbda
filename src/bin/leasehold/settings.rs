//! What each setting is called in the library, on the command line and in the environment.

pub(crate) struct Setting {
    /// The option that the library's errors name, unless they only ever name the variable.
    option: Option<&'static str>,
    pub(crate) flag: &'static str,
    pub(crate) variable: Option<&'static str>,
}

#[rustfmt::skip]
const SETTINGS: &[Setting] = &[
    row(None,                       "--url",                 Some("LEASEHOLD_URL")),
    row(None,                       "--sentinel",            Some("LEASEHOLD_SENTINEL")),
    row(None,                       "--cluster",             Some("LEASEHOLD_CLUSTER")),
    row(None,                       "--redlock",             Some("LEASEHOLD_REDLOCK")),
    row(None,                       "--user",                Some("LEASEHOLD_USER")),
    row(None,                       "--password-file",       Some("LEASEHOLD_PASSWORD_FILE")),
    row(Some("tls_roots"),          "--cacert",              Some("LEASEHOLD_CACERT")),
    row(None,                       "--cert",                Some("LEASEHOLD_CERT")),
    row(None,                       "--key",                 Some("LEASEHOLD_KEY")),
    row(Some("tls_insecure"),       "--insecure",            Some("LEASEHOLD_INSECURE")),
    row(Some("address_mapping"),    "--map-address",         Some("LEASEHOLD_MAP_ADDRESS")),
    row(Some("connect_timeout"),    "--connect-timeout",     Some("LEASEHOLD_CONNECT_TIMEOUT")),
    row(Some("io_timeout"),         "--io-timeout",          Some("LEASEHOLD_IO_TIMEOUT")),
    row(Some("label"),              "--label",               Some("LEASEHOLD_LABEL")),
    row(Some("min_replicas"),       "--min-replicas",        Some("LEASEHOLD_MIN_REPLICAS")),
    row(None,                       "--allow-eviction",      Some("LEASEHOLD_ALLOW_EVICTION")),
    row(Some("restart_quarantine"), "--restart-quarantine",  Some("LEASEHOLD_RESTART_QUARANTINE")),
    row(Some("max_ttl"),            "--max-ttl",             Some("LEASEHOLD_MAX_TTL")),
    row(Some("namespace"),          "--namespace",           Some("LEASEHOLD_NAMESPACE")),
    row(Some("ttl"),                "--ttl",                 None),
    row(Some("lease"),              "--lease",               None),
    row(Some("max_hold"),           "--max-hold",            None),
    row(Some("hold_at_least"),      "--hold-at-least",       None),
    row(Some("max_attempts"),       "--max-attempts",        None),
    row(Some("timezone"),           "--timezone",            None),
    row(Some("cron"),               "--schedule",            None),
    row(Some("period"),             "--every",               None),
    row(Some("retention"),          "--keep",                None),
    // Two flags set each of these options. These rows must come last, so that a variable finds the
    // row of its own flag.
    row(Some("tls_identity"),       "--cert and --key",      Some("LEASEHOLD_CERT")),
    row(Some("occurrence"),         "--schedule or --every", None),
];

const fn row(
    option: Option<&'static str>,
    flag: &'static str,
    variable: Option<&'static str>,
) -> Setting {
    Setting {
        option,
        flag,
        variable,
    }
}

/// Returns the first setting whose option or variable is `name`.
pub(crate) fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS
        .iter()
        .find(|setting| setting.option == Some(name) || setting.variable == Some(name))
}

/// Returns the flag for an option or a variable, or else `name` itself, as for `REDIS_URL`.
pub(crate) fn flag(name: &str) -> &str {
    find(name).map_or(name, |setting| setting.flag)
}
