//! What a worker acquires, and how the [protocol](crate::protocol) spells it.

use std::fmt;

use crate::protocol::Result;

/// Every worker supports `Mutex`, and rlock's also supports `Read`, `Write`, `Set` and `Transfer`.
/// Those for leasehold and Redisson support all variants, except that Redisson's has no `Update`.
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
    /// The mutexes of several accounts. The worker [`settle`]s them as part of the release.
    Transfer(Vec<String>),
    /// A whole sale or transfer in one call, which takes the place of the acquire. Nothing is held
    /// afterward.
    Update(Vec<String>),
}

pub(crate) fn stock_key(item: &str) -> String {
    format!("stock:{item}")
}

pub(crate) fn stock_keys(items: &[String]) -> Vec<String> {
    items.iter().map(|item| stock_key(item)).collect()
}

/// Sells one of a single item. Of several accounts, the first pays one to each of the others.
pub(crate) fn settle(counts: &mut [i64]) {
    let (payer, payees) = counts.split_first_mut().expect("a target has a name");
    *payer -= payees.len().max(1) as i64;
    payees.iter_mut().for_each(|count| *count += 1);
}

impl Target {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let Some((kind, rest)) = text.split_once('/') else {
            return Ok(Self::Mutex(text.into()));
        };
        let names = || rest.split('/').map(String::from).collect();
        match kind {
            "permit" => {
                let (name, permits) = rest.split_once('/').ok_or("expected a number of permits")?;
                Ok(Self::Permit(name.into(), permits.parse()?))
            }
            "read" => Ok(Self::Read(rest.into())),
            "write" => Ok(Self::Write(rest.into())),
            "set" => Ok(Self::Set(names())),
            "transfer" => Ok(Self::Transfer(names())),
            "nested" => Ok(Self::Nested(rest.into())),
            "sale" => Ok(Self::Sale(rest.into())),
            "update" => Ok(Self::Update(names())),
            _ => Err(format!("unknown target: {text}").into()),
        }
    }

    pub(crate) fn names(&self) -> &[String] {
        match self {
            Self::Set(names) | Self::Transfer(names) | Self::Update(names) => names,
            Self::Mutex(name)
            | Self::Permit(name, _)
            | Self::Read(name)
            | Self::Write(name)
            | Self::Nested(name)
            | Self::Sale(name) => std::slice::from_ref(name),
        }
    }

    /// Returns how many holders each name may have while this target is held.
    pub(crate) fn max_holders(&self) -> usize {
        match self {
            Self::Permit(_, permits) => *permits as usize,
            Self::Read(_) | Self::Update(_) => usize::MAX,
            Self::Mutex(_)
            | Self::Write(_)
            | Self::Set(_)
            | Self::Nested(_)
            | Self::Sale(_)
            | Self::Transfer(_) => 1,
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
            Self::Transfer(names) => write!(f, "transfer/{}", names.join("/")),
            Self::Update(names) => write!(f, "update/{}", names.join("/")),
        }
    }
}
