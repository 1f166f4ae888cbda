//! Executes the scripts in an embedded Lua, with the same type conversions as Redis.

use std::cell::{RefCell, RefMut};
use std::collections::HashMap;
use std::rc::Rc;

use mlua::{Function, IntoLua, Lua, MultiValue, Value};

use crate::redis::{Redis, Reply, Result};

pub(crate) struct Server {
    redis: Rc<RefCell<Redis>>,
    lua: Lua,
    scripts: HashMap<&'static str, Function>,
}

impl Server {
    pub(crate) fn new() -> Self {
        Self::with_mutation("", "")
    }

    /// Loads the scripts with every occurrence of `old` replaced by `new`.
    pub(crate) fn with_mutation(old: &str, new: &str) -> Self {
        let redis = Rc::new(RefCell::new(Redis::default()));
        let lua = Lua::new();
        let api = ["call", "pcall"].map(|name| {
            let redis = redis.clone();
            let function = lua.create_function(move |lua, command: MultiValue| {
                let has_number = command
                    .iter()
                    .any(|arg| arg.is_number() || arg.is_integer());
                let command: Vec<_> = command.iter().map(to_argument).collect();
                // Redis 7.2.4 formats a round number in scientific notation, which only a score allows.
                assert!(
                    !has_number || command[0].starts_with('Z'),
                    "a number in {command:?}"
                );
                let args: Vec<_> = command[1..].iter().map(String::as_str).collect();
                match redis.borrow_mut().call(&command[0], &args) {
                    Ok(reply) => reply.into_lua(lua),
                    Err(error) if name == "call" => Err(mlua::Error::runtime(error)),
                    Err(error) => HashMap::from([("err", error)]).into_lua(lua),
                }
            });
            (name, function.unwrap())
        });
        let mut api = HashMap::from(api);
        // The scripts only compare digests, so any injective function will do.
        let digest = lua.create_function(|_, text: String| Ok(format!("sha1:{text}")));
        api.insert("sha1hex", digest.unwrap());
        lua.globals().set("redis", api).unwrap();

        let mut scripts = HashMap::new();
        let mut is_mutated = false;
        for script in crate::lua::ALL {
            is_mutated |= script.source.contains(old);
            let chunk = lua.load(script.source.replace(old, new));
            let function = chunk.set_name(script.name).into_function().unwrap();
            scripts.insert(script.name, function);
        }
        assert!(is_mutated, "no script contains {old:?}");
        Self {
            redis,
            lua,
            scripts,
        }
    }

    pub(crate) fn redis(&self) -> RefMut<'_, Redis> {
        self.redis.borrow_mut()
    }

    /// Runs a script on the keys of the simulation's only lock.
    pub(crate) fn eval(&self, script: &str, args: &[String]) -> Result<Reply> {
        self.eval_on(
            script,
            &["lock", "record", "waiters", "queue", "wake"],
            args,
        )
    }

    pub(crate) fn eval_on(&self, script: &str, keys: &[&str], args: &[String]) -> Result<Reply> {
        self.redis().script_has_written = false;
        self.lua.globals().set("KEYS", keys).unwrap();
        self.lua.globals().set("ARGV", args).unwrap();
        let result = self.scripts[script].call(());
        to_reply(result.map_err(|error| error.to_string())?)
    }
}

/// Formats numbers at full precision, unlike Lua's `tostring`.
fn to_argument(value: &Value) -> String {
    match value {
        Value::Integer(n) => n.to_string(),
        Value::Number(n) => format!("{n:?}"),
        Value::String(text) => text.to_string_lossy(),
        other => panic!("invalid command argument: {other:?}"),
    }
}

/// Truncates numbers to integers, and arrays at their first `nil`.
fn to_reply(value: Value) -> Result<Reply> {
    Ok(match value {
        Value::Integer(n) => Reply::Int(n),
        Value::Number(n) => Reply::Int(n as i64),
        Value::String(text) => Reply::Text(text.to_string_lossy()),
        Value::Table(table) => {
            if let Some(error) = table.get("err").unwrap() {
                return Err(error);
            }
            let items = table.sequence_values().map(|item| to_reply(item.unwrap()));
            Reply::List(items.collect::<Result<_>>()?)
        }
        _ => Reply::Nil,
    })
}

impl IntoLua for Reply {
    fn into_lua(self, lua: &Lua) -> mlua::Result<Value> {
        match self {
            Reply::Nil => Ok(Value::Boolean(false)),
            Reply::Int(n) => Ok(Value::Integer(n)),
            Reply::Text(text) => text.into_lua(lua),
            Reply::List(items) => items.into_lua(lua),
        }
    }
}
