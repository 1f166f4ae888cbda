//! Tells the keys of an application's command from its other arguments.
//!
//! `COMMAND GETKEYS` does the same, but needs a round trip and another ACL permission.

/// Returns the arguments that are keys. An unknown command is assumed to take one key, first.
pub(super) fn keys_of<'a>(name: &[u8], args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let range = |start: usize, len: usize| -> Vec<&'a [u8]> {
        args.iter().skip(start).take(len).copied().collect()
    };
    let count_at = |index: usize| -> usize {
        let count = args.get(index).and_then(|arg| str::from_utf8(arg).ok());
        count.and_then(|count| count.parse().ok()).unwrap_or(0)
    };
    // The keys follow their count, which is at `index`.
    let counted = |index: usize| range(index + 1, count_at(index));
    // Returns the arguments after `keyword`, which cannot appear before `start`.
    let after = |keyword: &str, start: usize| -> Vec<&'a [u8]> {
        let is_keyword = |arg: &&[u8]| arg.eq_ignore_ascii_case(keyword.as_bytes());
        let rest = args.iter().skip(start).copied();
        rest.skip_while(|arg| !is_keyword(arg)).skip(1).collect()
    };
    let streams = |start: usize| {
        let mut keys_then_ids = after("STREAMS", start);
        keys_then_ids.truncate(keys_then_ids.len() / 2);
        keys_then_ids
    };
    let first = range(0, 1);
    let is_subcommand = |word: &str| {
        args.first()
            .is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()))
    };

    match &*String::from_utf8_lossy(name).to_ascii_uppercase() {
        "ACL" | "BACKUP" | "CLUSTER" | "COMMAND" | "CONFIG" | "ECHO" | "FUNCTION" | "HOTKEYS"
        | "INFO" | "KEYS" | "LATENCY" | "PING" | "PUBLISH" | "PUBSUB" | "SCAN" | "SLOWLOG"
        | "SPUBLISH" => Vec::new(),
        "DEL" | "EXISTS" | "MGET" | "PFCOUNT" | "PFMERGE" | "SDIFF" | "SDIFFSTORE" | "SINTER"
        | "SINTERSTORE" | "SUNION" | "SUNIONSTORE" | "TOUCH" | "UNLINK" => args.to_vec(),
        "BLMOVE" | "BLMOVEM" | "BRPOPLPUSH" | "BZMOVE" | "COPY" | "GEOSEARCHSTORE" | "LCS"
        | "LMOVE" | "LMOVEM" | "RENAME" | "RENAMENX" | "RPOPLPUSH" | "SMOVE" | "ZMOVE"
        | "ZMOVEMEMBER" | "ZRANGESTORE" => range(0, 2),
        "BLPOP" | "BRPOP" | "BZPOPMAX" | "BZPOPMIN" => range(0, args.len().saturating_sub(1)),
        "BITOP" | "BITROAROP" => range(1, args.len()),
        "BLESS" if is_subcommand("SCAN") => Vec::new(),
        "HIMPORT" if !is_subcommand("SET") => Vec::new(),
        "BLESS" | "HIMPORT" | "MEMORY" | "OBJECT" | "PFDEBUG" | "XGROUP" | "XINFO" => range(1, 1),
        "MSET" | "MSETNX" => args.iter().step_by(2).copied().collect(),
        "MSETEX" => {
            let keys = args.iter().skip(1).step_by(2);
            keys.take(count_at(0)).copied().collect()
        }
        "LMPOP" | "SDIFFCARD" | "SINTERCARD" | "SUNIONCARD" | "ZDIFF" | "ZINTER" | "ZINTERCARD"
        | "ZMPOP" | "ZUNION" => counted(0),
        "BLMPOP" | "BZMPOP" | "EVAL" | "EVALSHA" | "EVALSHA_RO" | "EVAL_RO" | "FCALL"
        | "FCALL_RO" => counted(1),
        "ZDIFFSTORE" | "ZINTERSTORE" | "ZUNIONSTORE" => [first, counted(1)].concat(),
        "GEORADIUS" | "GEORADIUSBYMEMBER" | "SORT" => {
            // The option may be repeated, and the value of another may look like it.
            let mut keys = first;
            for pair in range(1, args.len()).windows(2) {
                if matches!(&*pair[0].to_ascii_uppercase(), b"STORE" | b"STOREDIST") {
                    keys.push(pair[1]);
                }
            }
            keys
        }
        "XREAD" => streams(0),
        // A group or a consumer may be called `streams`.
        "XREADGROUP" => streams(3),
        "STRALGO" => after("KEYS", 1).into_iter().take(2).collect(),
        "MIGRATE" => [range(2, 1), after("KEYS", 5)].concat(),
        _ => first,
    }
}

#[cfg(all(test, unix, feature = "testing"))]
mod tests {
    use std::collections::BTreeSet;

    use redis::{Connection, Value, from_redis_value_ref};

    use super::*;
    use crate::testing::Server;

    /// Every command gets the beginnings of these, and accepts some as far as its keys go.
    const ARGUMENTS: [&str; 3] = [
        "a b c d e f g h i j k l",
        "2 a b c d e f g h i j k",
        "a 2 b c d e f g h i j k",
    ];

    /// The commands whose keys follow a keyword.
    const WITH_KEYWORDS: [&str; 10] = [
        "GEORADIUS a 0 0 1 km STORE b",
        "GEORADIUS a 0 0 1 km STORE b STORE c",
        "GEORADIUSBYMEMBER a m 1 km STOREDIST b",
        "MIGRATE host 1 a 0 1",
        "MIGRATE host 1  0 1 AUTH keys KEYS a b",
        "SORT a BY store STORE b",
        "SORT a STORE b STORE c",
        "XREAD COUNT 1 STREAMS a b 0 0",
        "XREADGROUP GROUP g c STREAMS a b 0 0",
        "XREADGROUP GROUP streams c STREAMS a b 0 0",
    ];

    /// Returns the names in a reply to `COMMAND`, such as `get` and `object freq`.
    fn names(commands: &Value) -> Vec<String> {
        let mut all = Vec::new();
        for command in commands.as_sequence().unwrap() {
            let fields = command.as_sequence().unwrap();
            let name: String = from_redis_value_ref(&fields[0]).unwrap();
            all.push(name.replace('|', " "));
            all.extend(fields.get(9).map(names).unwrap_or_default());
        }
        all
    }

    /// Returns our keys and the server's, unless it rejects the arguments or finds no key.
    fn both_keys(server: &mut Connection, line: &str) -> Option<[BTreeSet<Vec<u8>>; 2]> {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let mut request = redis::cmd("COMMAND");
        let theirs: BTreeSet<_> = request.arg("GETKEYS").arg(&words).query(server).ok()?;
        let ours = keys_of(words[0], &words[1..]).into_iter().map(Vec::from);
        (!theirs.is_empty()).then(|| [ours.collect(), theirs])
    }

    #[test]
    #[ignore = "long level"]
    fn table_agrees_with_the_server() -> Result<(), Box<dyn std::error::Error>> {
        let server = Server::start()?;
        let mut server = redis::Client::open(server.url())?.get_connection()?;
        let mut compared = BTreeSet::new();
        let mut wrong = Vec::new();
        for name in names(&redis::cmd("COMMAND").query(&mut server)?) {
            // A transaction must not contain these at all.
            if ["ssubscribe", "sunsubscribe", "watch"].contains(&&*name) {
                continue;
            }
            for arguments in ARGUMENTS {
                for end in (1..=arguments.len()).step_by(2) {
                    let line = format!("{name} {}", &arguments[..end]);
                    if let Some([ours, theirs]) = both_keys(&mut server, &line) {
                        compared.insert(name.clone());
                        if ours != theirs {
                            wrong.push(line);
                        }
                    }
                }
            }
        }
        // Without parsing every option, these can only be sure to miss no key.
        for line in WITH_KEYWORDS {
            if both_keys(&mut server, line).is_some_and(|[ours, theirs]| !ours.is_superset(&theirs))
            {
                wrong.push(line.into());
            }
        }
        assert_eq!(wrong, [""; 0]);
        assert!(compared.len() > 100, "{compared:?}");
        Ok(())
    }
}
