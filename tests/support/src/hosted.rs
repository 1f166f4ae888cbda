//! What hosted servers answer when a client asks for their replicas.

use crate::{Action, Proxy, named, reply_with};

const HEADER: &str = "# Replication\r\n";
const HIDDEN: &str = "role:master";
const PLACEHOLDER: &str =
    "role:master\r\nconnected_slaves:1\r\nslave0:ip=0.0.0.0,port=0,state=online,offset=0,lag=0";

/// What `INFO` shows of the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Info {
    Listed,
    /// Only the role, as on Azure Cache for Redis.
    Hidden,
    /// One replica that does not exist, however many do.
    Placeholder,
    /// The user may not call `INFO`.
    Denied,
}

impl Proxy {
    /// Makes `INFO` answer as `info` says. Clients that bypass the proxy still see the truth.
    pub fn show(&self, info: Info) {
        let action = match info {
            Info::Listed => return,
            Info::Hidden => Action::EditReply(|reply| with_section(reply, HIDDEN)),
            Info::Placeholder => Action::EditReply(|reply| with_section(reply, PLACEHOLDER)),
            Info::Denied => {
                reply_with("-NOPERM this user has no permissions to run the 'info' command")
            }
        };
        self.always(named("INFO"), action);
    }
}

/// Replaces the section about replication in a raw `reply` to `INFO`.
fn with_section(reply: &[u8], section: &str) -> Vec<u8> {
    let Ok(redis::Value::BulkString(text)) = redis::parse_redis_value(reply) else {
        return reply.to_vec();
    };
    let text = String::from_utf8(text).unwrap();
    let sections = text.split("\r\n\r\n").map(|original| {
        if original.starts_with(HEADER) {
            format!("{HEADER}{section}\r\n")
        } else {
            original.to_owned()
        }
    });
    let text = sections.collect::<Vec<_>>().join("\r\n\r\n");
    format!("${}\r\n{text}\r\n", text.len()).into()
}
