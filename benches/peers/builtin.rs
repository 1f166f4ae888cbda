//! The workers that this executable contains: leasehold, and the references that use plain Redis.

use std::cell::RefCell;

use leasehold::{
    Client, MultiMutexGuard, MutexGuard, ReentrantMutexGuard, RwLockReadGuard, RwLockWriteGuard,
    SemaphorePermit, SharedValues,
};
use parking_lot::Mutex;
use redis::{Commands, Connection};

use crate::protocol::{self, Result};
use crate::target::{Target, settle, stock_key, stock_keys};

pub(crate) fn serve(ports: &str, id: &str, urls: &[&str]) -> Result<()> {
    if id == "blpop" {
        return serve_token(ports, urls[0]);
    }
    if id == "lua" {
        return serve_script(ports, urls[0]);
    }
    if id.starts_with("watch") {
        return serve_watch(ports, urls[0], id.ends_with("-pipelined"));
    }
    // The results describe the default settings.
    let client = match urls {
        [url] => Client::open(url)?,
        _ => Client::builder().redlock(urls).build()?,
    };
    if id.ends_with("-fair") {
        let lock = |name: &str| Ok(client.fair_mutex(name).lock()?);
        protocol::serve(ports, lock, |guard| Ok(guard.unlock()?))
    } else if id.ends_with("-unfenced") {
        serve_unfenced(ports, &client, urls[0])
    } else {
        protocol::serve(
            ports,
            |target| Guard::acquire(&client, target),
            Guard::release,
        )
    }
}

enum Guard {
    Mutex(MutexGuard),
    Permit(SemaphorePermit),
    Read(RwLockReadGuard),
    Write(RwLockWriteGuard),
    Set(MultiMutexGuard),
    Nested(Vec<ReentrantMutexGuard>),
    Sale(MutexGuard, String),
    Transfer(MultiMutexGuard, Vec<String>),
    Updated,
}

impl Guard {
    fn acquire(client: &Client, target: &str) -> Result<Self> {
        Ok(match Target::parse(target)? {
            Target::Mutex(name) => Self::Mutex(client.mutex(name).lock()?),
            Target::Permit(name, permits) => {
                Self::Permit(client.semaphore(name, permits).acquire()?)
            }
            Target::Read(name) => Self::Read(client.rw_lock(name).read()?),
            Target::Write(name) => Self::Write(client.rw_lock(name).write()?),
            Target::Set(names) => Self::Set(client.multi_mutex(names).lock()?),
            Target::Sale(item) => Self::Sale(client.mutex(&item).lock()?, stock_key(&item)),
            Target::Transfer(accounts) => {
                Self::Transfer(client.multi_mutex(&accounts).lock()?, stock_keys(&accounts))
            }
            Target::Update(items) => {
                let keys = stock_keys(&items).into_iter();
                let values: Vec<_> = keys.map(|key| client.shared_value::<i64>(key)).collect();
                values.update(|counts| settle(counts))?;
                Self::Updated
            }
            Target::Nested(name) => {
                let mutex = client.reentrant_mutex(name);
                Self::Nested(vec![mutex.lock()?, mutex.lock()?, mutex.lock()?])
            }
        })
    }

    fn release(self) -> Result<()> {
        match self {
            Self::Mutex(guard) => guard.unlock()?,
            Self::Permit(permit) => permit.release()?,
            Self::Read(guard) => guard.unlock()?,
            Self::Write(guard) => guard.unlock()?,
            Self::Set(guard) => guard.unlock()?,
            Self::Sale(guard, key) => {
                let (count,): (i64,) = guard.transaction(redis::pipe().get(&key))?;
                guard.transaction::<()>(redis::pipe().set(&key, count - 1))?;
                drop(guard);
            }
            Self::Transfer(guard, keys) => {
                let (mut counts,): (Vec<i64>,) = guard.transaction(redis::pipe().mget(&keys))?;
                settle(&mut counts);
                let pairs: Vec<_> = keys.iter().zip(counts).collect();
                guard.transaction::<()>(redis::pipe().mset(&pairs))?;
                drop(guard);
            }
            Self::Updated => {}
            Self::Nested(guards) => {
                for guard in guards.into_iter().rev() {
                    guard.unlock()?;
                }
            }
        }
        Ok(())
    }
}

/// Calls `f` with the current thread's own connection to `server`.
fn with_connection(
    server: &redis::Client,
    f: impl FnOnce(&mut Connection) -> Result<()>,
) -> Result<()> {
    thread_local! {
        static CONNECTION: RefCell<Option<Connection>> = const { RefCell::new(None) };
    }
    let mut connection = match CONNECTION.take() {
        Some(connection) => connection,
        None => server.get_connection()?,
    };
    f(&mut connection)?;
    CONNECTION.set(Some(connection));
    Ok(())
}

/// Sells stock under a lock, with a plain `GET` and `SET`.
fn serve_unfenced(ports: &str, client: &Client, url: &str) -> Result<()> {
    let server = redis::Client::open(protocol::with_nodelay(url)?)?;
    let lock = |target: &str| Guard::acquire(client, target);
    protocol::serve(ports, lock, |guard| {
        let Guard::Sale(guard, key) = guard else {
            return guard.release();
        };
        with_connection(&server, |connection| {
            let count: i64 = connection.get(&key)?;
            Ok(connection.set(&key, count - 1)?)
        })?;
        drop(guard);
        Ok(())
    })
}

/// Sells stock without a lock, and starts over whenever somebody else has changed the count.
fn serve_watch(ports: &str, url: &str, is_pipelined: bool) -> Result<()> {
    let server = redis::Client::open(protocol::with_nodelay(url)?)?;
    let sell = |target: &str| {
        let Target::Update(items) = Target::parse(target)? else {
            return Err(format!("a WATCH loop does not support {target}").into());
        };
        let keys = stock_keys(&items);
        with_connection(&server, |connection| {
            loop {
                let mut counts = watch_and_get(connection, &keys, is_pipelined)?;
                settle(&mut counts);
                let pairs: Vec<_> = keys.iter().zip(counts).collect();
                let mut write = redis::pipe();
                write.atomic().mset(&pairs);
                if write.query::<Option<()>>(connection)?.is_some() {
                    return Ok(());
                }
            }
        })
    };
    protocol::serve(ports, sell, Ok)
}

fn watch_and_get(
    connection: &mut Connection,
    keys: &[String],
    is_pipelined: bool,
) -> Result<Vec<i64>> {
    if is_pipelined {
        let mut commands = redis::pipe();
        commands.cmd("WATCH").arg(keys).ignore().mget(keys);
        let (counts,) = commands.query(connection)?;
        Ok(counts)
    } else {
        redis::cmd("WATCH").arg(keys).exec(connection)?;
        Ok(connection.mget(keys)?)
    }
}

/// Sells stock on the server, in one round trip and without a lock.
fn serve_script(ports: &str, url: &str) -> Result<()> {
    const SELL: &str = "
        local price = math.max(#KEYS - 1, 1)
        if tonumber(redis.call('GET', KEYS[1])) < price then
            return redis.error_reply('ERR sold out')
        end
        for i = 2, #KEYS do
            redis.call('INCR', KEYS[i])
        end
        return redis.call('DECRBY', KEYS[1], price)";
    let server = redis::Client::open(protocol::with_nodelay(url)?)?;
    let script = redis::Script::new(SELL);
    let sell = |target: &str| {
        let Target::Update(items) = Target::parse(target)? else {
            return Err(format!("the Lua script does not support {target}").into());
        };
        with_connection(&server, |connection| {
            Ok(script.key(stock_keys(&items)).invoke(connection)?)
        })
    };
    protocol::serve(ports, sell, Ok)
}

/// Passes a list element around. It has no owner and no expiry, so a crash loses it for good.
fn serve_token(ports: &str, url: &str) -> Result<()> {
    const CREATE: &str = "
        if redis.call('SETNX', KEYS[2], 1) == 1 then
            redis.call('RPUSH', KEYS[1], 1)
        end";
    let connection =
        Mutex::new(redis::Client::open(protocol::with_nodelay(url)?)?.get_connection()?);
    let execute = |command: &redis::Cmd| command.exec(&mut *connection.lock());
    let created = Mutex::new(String::new());
    let lock = |name: &str| {
        if *created.lock() != name {
            let keys = [name.to_owned(), format!("{name}:created")];
            execute(redis::cmd("EVAL").arg(CREATE).arg(2).arg(&keys))?;
            *created.lock() = name.to_owned();
        }
        execute(redis::cmd("BLPOP").arg(name).arg(0))?;
        Ok(name.to_owned())
    };
    let unlock = |name: String| Ok(execute(redis::cmd("RPUSH").arg(name).arg(1))?);
    protocol::serve(ports, lock, unlock)
}
