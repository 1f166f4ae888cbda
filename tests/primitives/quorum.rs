//! A majority of three servers.

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

fn start() -> ([Server; 3], Client) {
    let servers = [0; 3].map(|_| Server::start().unwrap());
    let client = Client::builder().redlock(servers.iter().map(Server::url));
    let client = client.build().unwrap();
    client.bootstrap().unwrap();
    (servers, client)
}

#[test]
fn lock_needs_a_majority() {
    let (servers, client) = start();
    servers[0].query::<()>("SET job other PX 60000");
    client.mutex("job").lock().unwrap().unlock().unwrap();
    servers[1].query::<()>("SET job other PX 60000");
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
}

#[test]
fn restarted_servers_grant_nothing() {
    let (servers, client) = start();
    drop(client.mutex("job").lock().unwrap());
    servers[0].restart().unwrap();
    client.mutex("job").lock().unwrap().unlock().unwrap();
    servers[1].restart().unwrap();
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Quorum);
}

#[test]
fn majority_knows_the_highest_fencing_token() {
    let (servers, client) = start();
    let [first, _, third] = &servers;
    first.query::<()>("HSET {job}:lh fencing 8000000000000000");
    third.pause().unwrap();
    let token = client.mutex("job").lock().unwrap().fencing_token();
    assert!(token.get() > 8_000_000_000_000_000);
    third.resume().unwrap();
    first.kill().unwrap();
    let guard = client.mutex("job").try_lock_for(TIMEOUT).unwrap();
    assert!(guard.fencing_token() > token);
}

/// The raise of an earlier hold may arrive late.
#[test]
fn fencing_token_is_raised_but_not_lowered() {
    let server = Server::start().unwrap();
    let script = include_str!("../../src/protocol/lua/raise.lua");
    server.query::<()>("SET job token PX 60000");
    let raise = |fencing: u32| {
        let mut eval = redis::cmd("EVAL");
        eval.arg(script).arg(2).arg("job").arg("{job}:lh");
        let mut connection = redis::Client::open(server.url()).unwrap();
        eval.arg("token").arg(fencing);
        eval.query::<u32>(&mut connection).unwrap();
        server.query::<u32>("HGET {job}:lh fencing")
    };
    assert_eq!(raise(9), 9);
    assert_eq!(raise(10), 10);
    assert_eq!(raise(9), 10);
}

#[test]
fn only_the_first_release_waits_for_an_unresponsive_quorum() {
    let (servers, client) = start();
    let [first, second] = ["a", "b"].map(|name| client.mutex(name).lock().unwrap());
    servers[0].pause().unwrap();
    servers[1].pause().unwrap();
    first.unlock().unwrap_err();
    let error = second.unlock().unwrap_err();
    assert!(error.to_string().contains("is unresponsive"), "{error}");
}
