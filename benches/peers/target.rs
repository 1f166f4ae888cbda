//! What a worker acquires, and how the [protocol](crate::protocol) spells it.

use std::fmt;

use crate::protocol::Result;

/// Every worker supports `Mutex`, and rlock's also supports `Read`, `Write` and `Set`. Those for
/// leasehold and Redisson support all variants, except that Redisson's has no `Update`.
#[derive(Clone)]
pub(crate) enum Target {
    Mutex(String),
    /// One permit of a semaphore that has this many.
    Permit(String, u32),
    Read(String),
    Write(String),
    /// Several mutexes at once.
    Set(Vec<String>),
    /// A reentrant mutex, locked three times.
    Nested(String),
    /// An item's mutex. The worker decrements the item's [`stock_key`] as part of the release.
    Sale(String),
    /// A whole sale in one call, which takes the place of the acquire. Nothing is held afterward.
    Update(String),
}

pub(crate) fn stock_key(item: &str) -> String {
    format!("stock:{item}")
}

impl Target {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let Some((kind, rest)) = text.split_once('/') else {
            return Ok(Self::Mutex(text.into()));
        };
        match kind {
            "permit" => {
                let (name, permits) = rest.split_once('/').ok_or("expected a number of permits")?;
                Ok(Self::Permit(name.into(), permits.parse()?))
            }
            "read" => Ok(Self::Read(rest.into())),
            "write" => Ok(Self::Write(rest.into())),
            "set" => Ok(Self::Set(rest.split('/').map(String::from).collect())),
            "nested" => Ok(Self::Nested(rest.into())),
            "sale" => Ok(Self::Sale(rest.into())),
            "update" => Ok(Self::Update(rest.into())),
            _ => Err(format!("unknown target: {text}").into()),
        }
    }

    pub(crate) fn names(&self) -> &[String] {
        match self {
            Self::Set(names) => names,
            Self::Mutex(name)
            | Self::Permit(name, _)
            | Self::Read(name)
            | Self::Write(name)
            | Self::Nested(name)
            | Self::Sale(name)
            | Self::Update(name) => std::slice::from_ref(name),
        }
    }

    /// Returns how many holders each name may have while this target is held.
    pub(crate) fn max_holders(&self) -> usize {
        match self {
            Self::Permit(_, permits) => *permits as usize,
            Self::Read(_) | Self::Update(_) => usize::MAX,
            Self::Mutex(_) | Self::Write(_) | Self::Set(_) | Self::Nested(_) | Self::Sale(_) => 1,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mutex(name) => f.write_str(name),
            Self::Permit(name, permits) => write!(f, "permit/{name}/{permits}"),
            Self::Read(name) => write!(f, "read/{name}"),
            Self::Write(name) => write!(f, "write/{name}"),
            Self::Set(names) => write!(f, "set/{}", names.join("/")),
            Self::Nested(name) => write!(f, "nested/{name}"),
            Self::Sale(name) => write!(f, "sale/{name}"),
            Self::Update(name) => write!(f, "update/{name}"),
        }
    }
}
