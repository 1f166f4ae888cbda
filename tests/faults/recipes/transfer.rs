//! The recipe for moving money, which the `service` example shares.

#[expect(unreachable_pub, reason = "the guide prints this file as a library")]
#[path = "../../../examples/integrations/service/transfer.rs"]
mod recipe;

use leasehold::testing::lose_next_reply;

use self::recipe::{Outcome, Transfer, transfer};
use crate::faults::util::*;

const BALANCES: &str = "MGET {bank}:balance:alice {bank}:balance:bob";

fn to_bob(cents: u64) -> Transfer {
    Transfer {
        from: "alice".into(),
        to: "bob".into(),
        cents,
    }
}

fn is_store(request: &Request) -> bool {
    request.runs("value/store")
}

#[test]
fn transfer_is_applied_once_despite_a_credit_and_a_lost_reply() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client();
    redis.query::<()>("SET {bank}:balance:alice 100");
    let server = redis.server.clone();
    let has_credited = AtomicBool::new(false);
    let credit = move |request: &Request| {
        if is_store(request) && !has_credited.swap(true, Ordering::SeqCst) {
            server.query::<()>("INCRBY {bank}:balance:alice 5");
        }
        is_store(request)
    };
    let stores = redis.proxy.always(credit, DelayReply(ms(0)));
    lose_next_reply(&client);

    assert_eq!(transfer(&client, "1", &to_bob(30))?, Outcome::Paid);
    // The first finds the credit, the second loses its reply, and the third finds the record.
    assert!(stores.hits() >= 3);
    assert_eq!(redis.query::<[u64; 2]>(BALANCES), [75, 30]);
    Ok(())
}

#[test]
fn id_keeps_its_first_outcome() -> TestResult {
    let server = Server::start()?;
    let client = server.client();
    assert_eq!(transfer(&client, "1", &to_bob(30))?, Outcome::Declined);
    server.query::<()>("SET {bank}:balance:alice 100");
    assert_eq!(transfer(&client, "1", &to_bob(30))?, Outcome::Declined);
    assert_eq!(transfer(&client, "2", &to_bob(30))?, Outcome::Paid);
    assert_eq!(transfer(&client, "2", &to_bob(30))?, Outcome::Paid);
    assert_eq!(transfer(&client, "2", &to_bob(31))?, Outcome::Conflict);
    assert_eq!(server.query::<[u64; 2]>(BALANCES), [70, 30]);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn retries_end_if_the_credits_never_pause() {
    let redis = ProxiedServer::start();
    let server = redis.server.clone();
    let credit = move |r: &Request| is_store(r) && server.query("INCR {bank}:balance:alice");
    redis.proxy.always(credit, DelayReply(ms(0)));
    let result = repeat_if_stalled(ms(400), || transfer(&redis.client(), "1", &to_bob(0)));
    assert_err(result, ErrorKind::Changed);
}

/// Makes 100 transfers for each line of input. The amount of a transfer is its ID.
fn make_transfers() -> TestResult {
    let client = Client::open(&child_args()[0])?;
    for round in 0..4 {
        recv_line();
        for id in 100 * round + 1..=100 * (round + 1) {
            assert_eq!(
                transfer(&client, &id.to_string(), &to_bob(id))?,
                Outcome::Paid
            );
        }
        send_line("done");
    }
    Ok(())
}
entry_point!(make_transfers);

#[test]
#[ignore = "long level"]
fn each_of_400_transfers_is_applied_exactly_once() -> TestResult {
    const PAST_THE_TTL: Duration = secs(6);
    let total: u64 = (1..=400).sum();
    let redis = ProxiedServer::start();
    redis.query::<()>(&format!("SET {{bank}}:balance:alice {total}"));
    let mut worker = Child::builder(make_transfers)
        .arg(redis.proxy.url())
        .spawn();
    // Each fault strikes once after a grant, and once after a commit whose reply has yet to arrive.
    for requests in [is_acquire, is_store] {
        for freezes_redis in [true, false] {
            let reply = redis.proxy.once(requests, WithholdReply);
            worker.send_line("");
            assert!(reply.wait_hit(TIMEOUT));
            if freezes_redis {
                redis.server.pause()?;
            } else {
                worker.pause();
            }
            thread::sleep(PAST_THE_TTL);
            reply.remove();
            redis.server.resume()?;
            worker.resume();
            worker.wait_for("done", 3 * TIMEOUT);
        }
    }
    worker.assert_success(TIMEOUT);
    assert_eq!(redis.query::<[u64; 2]>(BALANCES), [0, total]);
    Ok(())
}
