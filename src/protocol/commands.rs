//! Checks the commands of an application before any of them is sent.

use redis::{Arg, Cmd, Pipeline};

use super::command_keys::keys_of;
use crate::error::{Error, Result};

/// Commands that would escape the transaction, change the state of a pooled connection, or delete
/// the lock without naming it.
const FORBIDDEN: &str = "ASKING AUTH CLIENT DISCARD EXEC FLUSHALL FLUSHDB HELLO MONITOR MULTI \
    PSUBSCRIBE PSYNC PUNSUBSCRIBE QUIT READONLY READWRITE REPLCONF RESET SCRIPT SELECT SFLUSH \
    SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE SWAPDB SYNC TRIMSLOTS UNSUBSCRIBE UNWATCH WATCH";

/// Commands that block. Without the `B`, each is the name of one that does not.
const BLOCKING: &str =
    "BLMOVE BLMOVEM BLMPOP BLPOP BRPOP BRPOPLPUSH BZMOVE BZMPOP BZPOPMAX BZPOPMIN";

/// The most that a stock server accepts in one argument, and in one transaction. It hangs up on
/// more, which would look like an outage.
const MAX_ARGUMENT_LEN: usize = 512 << 20;
const MAX_TOTAL_LEN: usize = 1 << 30;

/// Returns the words of each command, except those that only load a script.
pub(super) fn main_commands(pipeline: &Pipeline) -> impl Iterator<Item = Vec<&[u8]>> {
    let commands = pipeline.cmd_iter().map(words_of);
    commands.filter(|words| !loads_script(words))
}

pub(super) fn first_key(pipeline: &Pipeline) -> Option<&[u8]> {
    main_commands(pipeline).find_map(|words| {
        let (name, args) = words.split_first()?;
        keys_of(name, args).first().copied()
    })
}

/// Whether a command can fail after it has written, as a script or a module's command can.
pub(super) fn may_stop_halfway(name: &[u8]) -> bool {
    find(name, "EVAL EVALSHA FCALL").is_some() || name.contains(&b'.')
}

/// Rejects a `pipeline` that cannot be sent, or that uses one of the `reserved` keys of its locks.
pub(super) fn check(pipeline: &Pipeline, reserved: &[&str]) -> Result<()> {
    check_size(pipeline.cmd_iter().flat_map(words_of).map(<[u8]>::len))?;
    for words in main_commands(pipeline) {
        let Some((name, args)) = words.split_first() else {
            return Err(Error::invalid("a command in the transaction is empty"));
        };
        // Redis compares some command names only up to the first NUL.
        let name = name.split(|byte| *byte == 0).next().unwrap_or(name);
        check_allowed(name, args)?;
        check_not_blocking(name, args)?;
        let used = keys_of(name, args);
        if let Some(key) = reserved.iter().find(|key| used.contains(&key.as_bytes())) {
            let message =
                format!("the transaction uses the key {key:?}, which stores the lock itself");
            let hint = "name the lock differently from its data, such as lock:{stock} for stock";
            return Err(Error::invalid(message).with_hint(hint));
        }
    }
    Ok(())
}

fn check_size(lengths: impl Iterator<Item = usize>) -> Result<()> {
    let mut total = 0;
    for length in lengths {
        total += length;
        let problem = if length > MAX_ARGUMENT_LEN {
            "an argument is larger than 512 MiB"
        } else if total > MAX_TOTAL_LEN {
            "the commands are larger than 1 GiB"
        } else {
            continue;
        };
        return Err(Error::invalid(problem).with_hint("write the data in several parts"));
    }
    Ok(())
}

fn check_allowed(name: &[u8], args: &[&[u8]]) -> Result<()> {
    let subcommand = args.first().copied().unwrap_or_default();
    let flushes_slot = is(name, "CLUSTER") && is(subcommand, "FLUSHSLOT");
    match find(name, FORBIDDEN).or(flushes_slot.then_some("CLUSTER FLUSHSLOT")) {
        Some(name) => Err(Error::invalid(format!(
            "{name} is not allowed in a transaction"
        ))),
        None => Ok(()),
    }
}

/// In a transaction, such a command returns at once, so a loop around it would spin.
fn check_not_blocking(name: &[u8], args: &[&[u8]]) -> Result<()> {
    // A group or a consumer may be called `block`.
    let options = args.iter().skip(if is(name, "XREADGROUP") { 3 } else { 0 });
    let mut options = options.take_while(|arg| !is(arg, "STREAMS"));
    let message = if let Some(name) = find(name, BLOCKING) {
        format!("{name} cannot block here, so use {}", &name[1..])
    } else if let Some(name) = find(name, "XREAD XREADGROUP")
        && options.any(|arg| is(arg, "BLOCK"))
    {
        format!("{name} cannot block here, so use it without BLOCK")
    } else {
        return Ok(());
    };
    Err(Error::invalid(message).with_hint("to wait for data, use a redis-rs connection"))
}

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

fn find(word: &[u8], names: &'static str) -> Option<&'static str> {
    names.split(' ').find(|name| is(word, name))
}

fn words_of(command: &Cmd) -> Vec<&[u8]> {
    let words = command.args_iter().map(|arg| match arg {
        Arg::Simple(bytes) => bytes,
        // The cursor of a scan.
        _ => b"0",
    });
    words.collect()
}

/// `Pipeline::load_script` adds such a command, which has no key and changes no data.
fn loads_script(words: &[&[u8]]) -> bool {
    matches!(words, [name, subcommand, ..] if is(name, "SCRIPT") && is(subcommand, "LOAD"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_limited_for_each_argument_and_for_all() {
        let fits = |lengths: &[usize]| check_size(lengths.iter().copied()).is_ok();
        assert!(fits(&[MAX_ARGUMENT_LEN, MAX_ARGUMENT_LEN]));
        assert!(!fits(&[MAX_ARGUMENT_LEN + 1]));
        assert!(!fits(&[1, MAX_ARGUMENT_LEN, MAX_ARGUMENT_LEN]));
    }
}
