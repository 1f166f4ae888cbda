//! Another program writes the value's key without taking its lock.

use std::env;

use fastrand::Rng;

use super::*;

/// What another program does while an update is in its closure.
#[derive(Clone, Copy, Debug)]
enum Outside {
    Nothing,
    Set,
    /// Fails on a long value, which is not a number.
    Increment,
    Delete,
    ExpireLater,
    ExpireNow,
}

/// Returns a number or a string that no other step writes. Their JSON is short, or within a few
/// bytes of the limit of a script on either side.
fn unique(rng: &mut Rng) -> Value {
    let id = rng.u64(..1 << 50);
    match rng.u8(..3) {
        0 => format!(
            "{id:width$}",
            width = rng.usize((16 << 10) - 4..(16 << 10) + 1)
        )
        .into(),
        _ => id.into(),
    }
}

fn check_step(
    servers: &impl Topology,
    value: &SharedValue<Value>,
    has_expiry: bool,
    rng: &mut Rng,
) {
    let mut connection = servers.connection();
    let mut send = |args: &[&str]| {
        drop(
            redis::cmd(args[0])
                .arg(NAME)
                .arg(&args[1..])
                .exec(&mut connection),
        )
    };
    let ttl = || servers.node().query::<i64>("TTL stock");
    let outside = [
        Outside::Nothing,
        Outside::Set,
        Outside::Increment,
        Outside::Delete,
        Outside::ExpireLater,
        Outside::ExpireNow,
    ];
    let outside = rng.choice(outside).unwrap();
    let (theirs, ours) = (unique(rng).to_string(), unique(rng));
    let before = stored(servers);
    let was_expiring = ttl() >= 0;

    let mut left = None;
    let result = value.update(|data| {
        assert_eq!(data.to_string(), before.as_deref().unwrap_or("null"));
        match outside {
            Outside::Nothing => {}
            Outside::Set => send(&["SET", &theirs]),
            Outside::Increment => send(&["INCRBY", "1000"]),
            Outside::Delete => send(&["DEL"]),
            Outside::ExpireLater => send(&["EXPIRE", "7200"]),
            Outside::ExpireNow => send(&["EXPIRE", "0"]),
        }
        left = stored(servers);
        *data = ours.clone();
    });

    if left == before {
        result.unwrap();
        assert!(stored(servers) == Some(ours.to_string()), "{outside:?}");
        if matches!(outside, Outside::ExpireLater) && before.is_some() && !has_expiry {
            assert!(ttl() > 3600);
        }
        return;
    }
    assert!(stored(servers) == left, "{outside:?} was overwritten");
    if left.is_none() && was_expiring && !has_expiry {
        // The update counts as having happened just before the value expired.
        result.unwrap();
    } else {
        assert!(assert_err(result, Changed).is_retryable());
    }
    assert!(is_free(value));
}

/// `LEASEHOLD_SEED` selects another sequence.
#[apply(deployments)]
#[ignore = "long level"]
fn outside_write_survives_unless_an_update_has_read_it(servers: impl Topology) {
    let seed = env::var("LEASEHOLD_SEED").map_or(1, |text| text.parse().unwrap());
    let mut rng = Rng::with_seed(seed);
    let plain = value(&servers);
    let expiring = plain.clone().with_expiry(HOUR);
    for _ in 0..200 {
        let has_expiry = rng.u8(..4) == 0;
        let value = if has_expiry { &expiring } else { &plain };
        check_step(&servers, value, has_expiry, &mut rng);
    }
}

#[test]
fn restocks_and_sales_add_up() -> TestResult {
    let servers = Standalone::start();
    servers.query::<()>("SET stock 1000");
    for_each(0..3, |index| {
        let value = rival(&servers);
        for _ in 0..50 {
            if index == 0 {
                servers.query::<()>("INCRBY stock 1000");
                continue;
            }
            while let Err(error) = value.update(|stock| *stock -= 1) {
                assert_eq!(error.kind(), Changed);
            }
        }
    });
    assert_eq!(rival(&servers).get()?, 51_000 - 100);
    Ok(())
}

#[rstest]
fn any_data_that_appears_during_an_update_survives(
    #[values(String::from("x"), long_text())] text: String,
    #[values(&["SET", ""], &["HSET", "field", "1"])] command: &[&str],
) {
    let servers = Standalone::start();
    let result = value::<String>(&servers).update(|value| {
        let mut write = redis::cmd(command[0]);
        write
            .arg(NAME)
            .arg(&command[1..])
            .exec(&mut servers.connection())
            .unwrap();
        *value = text;
    });
    assert_err(result, Changed);
}

#[test]
fn write_between_the_two_halves_of_a_transaction_survives() -> TestResult {
    let servers = Standalone::start();
    let value = value::<String>(&servers);
    value.set(&long_text())?;
    let server = servers.server.clone();
    let result = value.update(|text| {
        text.push('x');
        let interfere = move |it: &Request| named("EXEC")(it) && server.query("SET stock 1");
        servers.proxy.once(interfere, Action::DelayReply(ms(0)));
    });
    assert_err(result, Changed);
    assert_eq!(stored(&servers).unwrap(), "1");
    Ok(())
}

/// Calls `update` with a key that is about to expire, until its grant has come before that.
fn update_expiring(
    servers: &Standalone,
    text: &str,
    update: impl Fn(&SharedValue<String>) -> Result<String>,
) -> Result<(String, String)> {
    let value = value::<String>(servers).with_expiry(HOUR);
    let mut left_ms = 50;
    loop {
        value.set(&text.into())?;
        servers.query::<()>(&format!("PEXPIRE stock {left_ms}"));
        let written = update(&value)?;
        if written.starts_with(text) {
            return Ok((written, value.get()?));
        }
        left_ms *= 2;
    }
}

#[rstest]
fn value_with_an_expiry_is_written_although_it_expires_meanwhile(
    #[values(1, 1000, 16 << 10)] len: usize,
) -> TestResult {
    let servers = Standalone::start();
    let (written, stored) = update_expiring(&servers, &"x".repeat(len), |value| {
        value.update(|text| {
            eventually("the value expires", || !servers.exists(NAME));
            text.push('y');
            text.clone()
        })
    })?;
    assert_eq!(stored, written);
    Ok(())
}

/// The expiry is within the I/O timeout, so only the server can tell that it has not come.
#[rstest]
fn value_that_is_deleted_shortly_before_its_expiry_stays_deleted(
    #[values(String::from("x"), long_text())] text: String,
) -> TestResult {
    let servers = Standalone::start();
    let client = servers.builder().io_timeout(secs(60)).build()?;
    let value = client.shared_value::<String>(NAME).with_expiry(secs(59));
    value.set(&text)?;
    let result = value.update(|text| {
        servers.query::<()>("DEL stock");
        text.push('y');
    });
    assert_err(result, Changed);
    assert_eq!(stored(&servers), None);
    Ok(())
}
