//! Tells the keys of an application's command from its other arguments.
//!
//! `COMMAND GETKEYS` does the same, but needs a round trip and another ACL permission.

/// Returns the arguments that are keys. An unknown command is assumed to take one key, first.
pub(super) fn keys_of<'a>(name: &[u8], args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let range = |start: usize, len: usize| -> Vec<&'a [u8]> {
        args.iter().skip(start).take(len).copied().collect()
    };
    // The keys follow their count, which is at `index`.
    let counted = |index: usize| {
        let count = args
            .get(index)
            .and_then(|arg| str::from_utf8(arg).ok()?.parse().ok());
        range(index + 1, count.unwrap_or(0))
    };
    // Returns the arguments after `keyword`, which cannot appear before `start`.
    let after = |keyword: &str, start: usize| -> Vec<&'a [u8]> {
        let is_keyword = |arg: &&[u8]| arg.eq_ignore_ascii_case(keyword.as_bytes());
        let rest = args.iter().skip(start).copied();
        rest.skip_while(|arg| !is_keyword(arg)).skip(1).collect()
    };
    let first = range(0, 1);

    match &*String::from_utf8_lossy(name).to_ascii_uppercase() {
        "ECHO" | "KEYS" | "PING" | "PUBLISH" | "SCAN" | "SPUBLISH" => Vec::new(),
        "DEL" | "EXISTS" | "MGET" | "PFCOUNT" | "PFMERGE" | "SDIFF" | "SDIFFSTORE" | "SINTER"
        | "SINTERSTORE" | "SUNION" | "SUNIONSTORE" | "TOUCH" | "UNLINK" => args.to_vec(),
        "BLMOVE" | "BRPOPLPUSH" | "COPY" | "GEOSEARCHSTORE" | "LCS" | "LMOVE" | "RENAME"
        | "RENAMENX" | "RPOPLPUSH" | "SMOVE" | "ZRANGESTORE" => range(0, 2),
        "BLPOP" | "BRPOP" | "BZPOPMAX" | "BZPOPMIN" => range(0, args.len().saturating_sub(1)),
        "BITOP" => range(1, args.len()),
        "MEMORY" | "OBJECT" | "XGROUP" | "XINFO" => range(1, 1),
        "MSET" | "MSETNX" => args.iter().step_by(2).copied().collect(),
        "LMPOP" | "SINTERCARD" | "ZDIFF" | "ZINTER" | "ZINTERCARD" | "ZMPOP" | "ZUNION" => {
            counted(0)
        }
        "BLMPOP" | "BZMPOP" | "EVAL" | "EVALSHA" | "EVALSHA_RO" | "EVAL_RO" | "FCALL"
        | "FCALL_RO" => counted(1),
        "ZDIFFSTORE" | "ZINTERSTORE" | "ZUNIONSTORE" => [first, counted(1)].concat(),
        "GEORADIUS" | "GEORADIUSBYMEMBER" | "SORT" => {
            let mut keys = first;
            keys.extend(after("STORE", 1).first());
            keys.extend(after("STOREDIST", 1).first());
            keys
        }
        "XREAD" | "XREADGROUP" => {
            let mut keys_then_ids = after("STREAMS", 0);
            keys_then_ids.truncate(keys_then_ids.len() / 2);
            keys_then_ids
        }
        "MIGRATE" => [range(2, 1), after("KEYS", 5)].concat(),
        _ => first,
    }
}
