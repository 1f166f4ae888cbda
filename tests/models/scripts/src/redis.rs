//! An in-memory implementation of the Redis commands that the scripts use.

use std::collections::BTreeMap;
use std::str::FromStr;

/// The Unix time at which the virtual clock starts, in milliseconds.
const EPOCH: i64 = 1_800_000_000_000;
const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

pub(crate) type Result<T = ()> = std::result::Result<T, String>;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Nil,
    Int(i64),
    Text(String),
    List(Vec<Reply>),
}

impl Reply {
    pub(crate) fn int(&self) -> Option<i64> {
        match self {
            Reply::Int(n) => Some(*n),
            _ => None,
        }
    }

    /// Returns the word that the reply consists of or starts with.
    pub(crate) fn status(&self) -> Option<&str> {
        match self {
            Reply::Text(word) => Some(word),
            Reply::List(items) => items.first()?.status(),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Text(String),
    Hash(BTreeMap<String, String>),
    SortedSet(BTreeMap<String, f64>),
    /// A wake key, which must never have a second element.
    SingletonList,
}

#[derive(Clone, Default)]
pub(crate) struct Redis {
    /// Changes with every restart.
    pub(crate) run_id: u32,
    pub(crate) elapsed_ms: i64,
    /// The value of `elapsed_ms` at the last restart.
    pub(crate) started_ms: i64,
    pub(crate) is_out_of_memory: bool,
    /// Redis does not enforce `maxmemory` for the rest of a script after its first write.
    pub(crate) script_has_written: bool,
    /// Published messages, as pairs of channel and payload.
    pub(crate) published: Vec<(String, String)>,
    /// Each key's value and expiry time.
    keys: BTreeMap<String, (Value, Option<i64>)>,
}

impl Redis {
    /// Returns the Unix time in milliseconds.
    pub(crate) fn now(&self) -> i64 {
        EPOCH + self.elapsed_ms
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        let (value, expiry) = self.keys.get(key)?;
        expiry.is_none_or(|at| at > self.now()).then_some(value)
    }

    /// Returns the keys that have not expired, with their values and expiry times.
    pub(crate) fn dump(&self) -> BTreeMap<String, (Value, Option<i64>)> {
        let mut keys = self.keys.clone();
        keys.retain(|key, _| self.get(key).is_some());
        keys
    }

    /// Replaces the keys with those of `snapshot`. The clock keeps running.
    pub(crate) fn restore(&mut self, snapshot: &Redis) {
        self.keys = snapshot.keys.clone();
    }

    pub(crate) fn key_without_ttl(&self) -> Option<&str> {
        let (key, _) = self.keys.iter().find(|(_, (_, expiry))| expiry.is_none())?;
        Some(key)
    }

    pub(crate) fn call(&mut self, name: &str, args: &[&str]) -> Result<Reply> {
        let now = self.now();
        self.keys.retain(|_, (_, at)| at.is_none_or(|at| at > now));
        let allocates = matches!(name, "SET" | "HSET" | "RPUSH" | "ZADD" | "ZINCRBY");
        if allocates && self.is_out_of_memory && !self.script_has_written {
            return Err("OOM command not allowed when used memory > 'maxmemory'.".into());
        }
        self.script_has_written |=
            allocates || matches!(name, "DEL" | "HDEL" | "ZREM" | "PEXPIRE" | "PEXPIREAT");
        Ok(match (name, args) {
            ("TIME", []) => Reply::List(vec![text(now / 1000), text(now % 1000 * 1000)]),
            ("PUBLISH", &[channel, payload]) => {
                self.published.push((channel.into(), payload.into()));
                Reply::Int(1)
            }
            ("GET", [key]) => match self.get(key) {
                None => Reply::Nil,
                Some(Value::Text(value)) => text(value),
                Some(_) => return Err(WRONG_TYPE.into()),
            },
            ("SET", &[key, value, "PX", ttl]) => {
                let entry = (Value::Text(value.into()), Some(now + parse::<i64>(ttl)?));
                self.keys.insert(key.into(), entry);
                text("OK")
            }
            ("GETRANGE", &[key, first, last]) => match self.get(key) {
                None => text(""),
                Some(Value::Text(value)) => {
                    let end = value.len().min(parse::<usize>(last)? + 1);
                    text(value.get(parse(first)?..end).unwrap_or_default())
                }
                Some(_) => return Err(WRONG_TYPE.into()),
            },
            ("RPUSH", &[key, _]) => {
                let old = self.keys.insert(key.into(), (Value::SingletonList, None));
                assert!(old.is_none(), "{key} is unbounded");
                Reply::Int(1)
            }
            ("INFO", ["server"]) => text(format!(
                "# Server\r\nrun_id:{:08x}\r\nuptime_in_seconds:{}\r\n",
                self.run_id,
                (self.elapsed_ms - self.started_ms).max(0) / 1000
            )),
            ("DEL", keys) => count(keys, |key| self.keys.remove(key).is_some()),
            ("EXISTS", keys) => count(keys, |key| self.keys.contains_key(key)),
            ("PTTL", &[key]) => match self.keys.get(key) {
                None => Reply::Int(-2),
                Some((_, expiry)) => Reply::Int(expiry.map_or(-1, |at| at - now)),
            },
            ("PEXPIRE", [key, ttl]) => self.expire_at(key, now + parse::<i64>(ttl)?),
            ("PEXPIREAT", [key, at]) => self.expire_at(key, parse(at)?),
            (_, [key, args @ ..]) if name.starts_with('H') => self.hash(name, key, args)?,
            (_, [key, args @ ..]) if name.starts_with('Z') => self.sorted_set(name, key, args)?,
            _ => panic!("unsupported command: {name} {args:?}"),
        })
    }

    fn expire_at(&mut self, key: &str, at: i64) -> Reply {
        let Some((_, expiry)) = self.keys.get_mut(key) else {
            return Reply::Int(0);
        };
        *expiry = Some(at);
        Reply::Int(1)
    }

    fn hash(&mut self, name: &str, key: &str, args: &[&str]) -> Result<Reply> {
        let empty = (Value::Hash(BTreeMap::new()), None);
        let (Value::Hash(hash), _) = self.keys.entry(key.into()).or_insert(empty) else {
            return Err(WRONG_TYPE.into());
        };
        let get = |field: &&str| hash.get(*field).map_or(Reply::Nil, text);
        let reply = match name {
            "HGET" => get(&args[0]),
            "HMGET" => Reply::List(args.iter().map(get).collect()),
            "HGETALL" => Reply::List(hash.iter().flat_map(|(k, v)| [text(k), text(v)]).collect()),
            "HLEN" => Reply::Int(hash.len() as i64),
            "HDEL" => count(args, |field| hash.remove(field).is_some()),
            "HSET" => {
                let len = hash.len();
                hash.extend(args.chunks(2).map(|pair| (pair[0].into(), pair[1].into())));
                Reply::Int((hash.len() - len) as i64)
            }
            _ => panic!("unsupported command: {name} {args:?}"),
        };
        if hash.is_empty() {
            self.keys.remove(key);
        }
        Ok(reply)
    }

    fn sorted_set(&mut self, name: &str, key: &str, args: &[&str]) -> Result<Reply> {
        let empty = (Value::SortedSet(BTreeMap::new()), None);
        let (Value::SortedSet(set), _) = self.keys.entry(key.into()).or_insert(empty) else {
            return Err(WRONG_TYPE.into());
        };
        let mut sorted = Vec::from_iter(&*set);
        sorted.sort_by(|a, b| a.1.total_cmp(b.1));
        let list = |members: &[(&String, &f64)]| {
            let width = if args.contains(&"WITHSCORES") { 2 } else { 1 };
            let rows = members.iter().map(|(id, score)| [text(id), text(score)]);
            Reply::List(rows.flat_map(|row| row.into_iter().take(width)).collect())
        };
        let reply = match (name, args) {
            ("ZCARD", []) => Reply::Int(set.len() as i64),
            ("ZSCORE", &[member]) => set.get(member).map_or(Reply::Nil, text),
            ("ZREM", members) => count(members, |member| set.remove(member).is_some()),
            ("ZADD", &["NX", _, member]) if set.contains_key(member) => Reply::Int(0),
            ("ZADD", &["NX", score, member] | &[score, member]) => {
                Reply::Int(set.insert(member.into(), parse(score)?).is_none().into())
            }
            ("ZINCRBY", &[increment, member]) => {
                let score = set.entry(member.into()).or_default();
                *score += parse::<f64>(increment)?;
                text(score)
            }
            ("ZRANGEBYSCORE", [min, max, options @ ..]) => {
                let range = match min.strip_prefix('(') {
                    Some(exclusive) => parse::<f64>(exclusive)?.next_up()..=parse(max)?,
                    None => parse(min)?..=parse(max)?,
                };
                sorted.retain(|(_, score)| range.contains(*score));
                if let [.., "LIMIT", "0", limit] = options {
                    sorted.truncate(parse(limit)?);
                }
                list(&sorted)
            }
            ("ZRANGE", [first, last, ..]) => {
                let len = sorted.len() as i64;
                let rank = |text| parse::<i64>(text).map(|n| if n < 0 { n + len } else { n });
                let start = rank(first)?.clamp(0, len);
                let end = (rank(last)? + 1).clamp(start, len);
                list(&sorted[start as usize..end as usize])
            }
            _ => panic!("unsupported command: {name} {args:?}"),
        };
        if set.is_empty() {
            self.keys.remove(key);
        }
        Ok(reply)
    }
}

fn text(value: impl ToString) -> Reply {
    Reply::Text(value.to_string())
}

fn count(args: &[&str], mut predicate: impl FnMut(&str) -> bool) -> Reply {
    Reply::Int(args.iter().filter(|arg| predicate(arg)).count() as i64)
}

fn parse<T: FromStr>(arg: &str) -> Result<T> {
    arg.parse().map_err(|_| format!("ERR invalid number {arg}"))
}
