//! Tells the commands that only read from all others.

/// The commands that Redis and Valkey flag as read-only, whatever their arguments, and `TIME`.
const READS: &str = "\
    ARCOUNT ARGET ARGETRANGE ARGREP ARINFO ARLASTITEMS ARLEN ARMGET ARNEXT AROP ARSCAN BITCOUNT \
    BITFIELD_RO BITPOS BITRANGEINTARRAY DBSIZE DIGEST DUMP EVALSHA_RO EVAL_RO EXISTS EXPIRETIME \
    FCALL_RO GEODIST GEOHASH GEOPOS GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GET GETBIT \
    GETRANGE HEXISTS HEXPIRETIME HGET HGETALL HKEYS HLEN HMGET HPEXPIRETIME HPTTL HRANDFIELD \
    HSCAN HSTRLEN HTTL HVALS KEYS LCS LINDEX LLEN LOLWUT LPOS LRANGE MGET OBJECT PEXPIRETIME \
    PFCOUNT PTTL RANDOMKEY SCAN SCARD SDIFF SDIFFCARD SEXPIRETIME SINTER SINTERCARD SISMEMBER \
    SMEMBERS SMISMEMBER SORT_RO SPEXPIRETIME SPTTL SRANDMEMBER SSCAN STRALGO STRLEN STTL SUBSTR \
    SUNION SUNIONCARD TIME TOUCH TTL TYPE VCARD VDIM VEMB VGETATTR VINFO VISMEMBER VLINKS \
    VRANDMEMBER VRANGE VSIM XINFO XLEN XPENDING XRANGE XREAD XREVRANGE ZCARD ZCOUNT ZDIFF ZINTER \
    ZINTERCARD ZLEXCOUNT ZMSCORE ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREVRANGE \
    ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION";

/// A command that is not known counts as a write.
pub(super) fn is_read(name: &[u8]) -> bool {
    let mut reads = READS.split(' ');
    reads.any(|read| name.eq_ignore_ascii_case(read.as_bytes()))
}

#[cfg(all(test, unix, feature = "testing"))]
mod tests {
    use redis::{Value, from_redis_value_ref};

    use super::*;
    use crate::testing::Server;

    #[test]
    fn table_agrees_with_the_server() -> Result<(), Box<dyn std::error::Error>> {
        let server = Server::start()?;
        let mut server = redis::Client::open(server.url())?.get_connection()?;
        let commands: Vec<Vec<Value>> = redis::cmd("COMMAND").query(&mut server)?;
        assert!(commands.len() > 100);
        for command in commands {
            let name: String = from_redis_value_ref(&command[0])?;
            let flags: Vec<String> = from_redis_value_ref(&command[2])?;
            let has = |flag: &str| flags.iter().any(|it| it == flag);
            if has("write") {
                assert!(!is_read(name.as_bytes()), "{name} writes");
            }
            // Redis 6.0 also gives that flag to commands about the server, which have no key.
            if has("readonly") && command[3] != Value::Int(0) && name != "pfdebug" {
                assert!(is_read(name.as_bytes()), "{name} only reads");
            }
        }
        Ok(())
    }
}
