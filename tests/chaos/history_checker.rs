//! The checker accepts good histories and refuses bad ones.

use crate::history::check::check;
use crate::history::record::{read_call, read_outcome};
use crate::history::{History, Model, Op, Owner, possession, verdict};

/// Parses a history. Each line is `process called-returned call -> outcome`, with the number of the hold in hexadecimal digits.
fn history(text: &str) -> History {
    let op = |line: &str| {
        let (call, outcome) = line.split_once(" -> ")?;
        let words: Vec<&str> = call.split_whitespace().collect();
        let (invoked, returned) = words.get(1)?.split_once('-')?;
        let outcome: Vec<&str> = outcome.split_whitespace().collect();
        Some(Op {
            owner: Owner {
                process: words[0].parse().ok()?,
                thread: 0,
            },
            lock: "seeded".to_owned(),
            call: read_call(&words[2..])?,
            invoked: invoked.parse().ok()?,
            returned: returned.parse().ok(),
            outcome: read_outcome(&outcome)?,
        })
    };
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines
        .map(|line| op(line).unwrap_or_else(|| panic!("no operation: {line}")))
        .collect()
}

#[track_caller]
fn accepts(model: Model, text: &str) {
    if let Err(violation) = verdict(&history(text), model) {
        panic!("{violation}");
    }
}

/// Asserts that the search refuses the history because of the operation `culprit`, and shows this many operations.
#[track_caller]
fn refuses(model: Model, culprit: &str, shown: usize, text: &str) {
    let violation = check(&history(text), model).expect_err("a bad history");
    assert!(violation.what.ends_with(culprit), "{violation}");
    assert_eq!(violation.excerpt.len(), shown, "{violation}");
}

#[test]
fn checker_accepts_the_history_of_a_mutex() {
    for model in [Model::Mutex, Model::Fenced, Model::Reentrant, Model::RwLock] {
        accepts(
            model,
            "1 10-20 take 1 exclusive -> granted 5
             2 12-70 take 2 exclusive -> granted 7
             3 13-30 take 3 exclusive -> refused
             1 40-41 check 1 -> held 10
             1 50-60 give 1 -> done
             2 80-90 give 2 -> done",
        );
    }
}

#[test]
fn checker_orders_operations_that_overlap() {
    // Only the tokens and the results show the order.
    accepts(
        Model::Fenced,
        "1 10-90 take 1 exclusive -> granted 9
         2 10-40 take 2 exclusive -> granted 7
         2 41-95 give 2 -> done
         3 10-30 take 3 exclusive -> granted 5
         3 31-95 give 3 -> done",
    );
}

#[test]
fn checker_refuses_two_holders() {
    for model in [Model::Mutex, Model::Fenced, Model::Reentrant, Model::RwLock] {
        refuses(
            model,
            "p2/t0 take 2 exclusive -> granted 7",
            4,
            "3 1-2 take 3 exclusive -> granted 3
             3 3-4 give 3 -> done
             1 10-20 take 1 exclusive -> granted 5
             2 12-70 take 2 exclusive -> granted 7
             1 80-90 give 1 -> done
             2 85-90 give 2 -> done
             3 95-96 take 4 exclusive -> granted 9
             3 97-98 give 4 -> done",
        );
    }
}

#[test]
fn overlapping_holds_are_found_without_an_order() {
    let bad = history(
        "1 10-20 take 1 exclusive -> granted 5
         2 12-70 take 2 exclusive -> granted 7
         1 80-80 check 1 -> held 0
         2 90-90 check 2 -> held 0",
    );
    let violation = possession::check(&bad, Model::Mutex).expect_err("a bad history");
    assert!(
        violation
            .what
            .contains("p1/t0 with 1 and p2/t0 with 2, for 10 ns"),
        "{violation}"
    );
    assert_eq!(violation.excerpt.len(), 4);
}

#[test]
fn checker_refuses_a_falling_token() {
    let falling = "1 10-20 take 1 exclusive -> granted 7
         1 30-40 give 1 -> done
         2 50-60 take 2 exclusive -> granted 5
         2 70-80 give 2 -> done";
    for model in [Model::Fenced, Model::Reentrant, Model::RwLock] {
        refuses(model, "p1/t0 take 1 exclusive -> granted 7", 4, falling);
    }
    accepts(Model::Mutex, falling);
    // The same token may not be used again either.
    refuses(
        Model::Fenced,
        "p2/t0 take 2 exclusive -> granted 7",
        3,
        "1 10-20 take 1 exclusive -> granted 7
         1 30-40 give 1 -> done
         2 50-60 take 2 exclusive -> granted 7",
    );
}

#[test]
fn checker_refuses_a_writer_beside_a_reader() {
    accepts(
        Model::RwLock,
        "1 10-20 take 1 shared -> granted 5
         2 10-20 take 2 shared -> granted 6
         2 21-22 take 3 shared -> granted 6
         2 23-24 give 3 -> done
         1 30-40 give 1 -> done
         2 30-40 give 2 -> done
         3 15-50 take 4 exclusive -> granted 7",
    );
    refuses(
        Model::RwLock,
        "p3/t0 take 4 exclusive -> granted 7",
        3,
        "1 10-20 take 1 shared -> granted 5
         2 10-20 take 2 shared -> granted 6
         1 30-40 give 1 -> done
         3 45-50 take 4 exclusive -> granted 7
         2 60-70 give 2 -> done",
    );
    refuses(
        Model::RwLock,
        "p2/t0 take 2 shared -> granted 6",
        3,
        "1 10-20 take 1 exclusive -> granted 5
         2 30-40 take 2 shared -> granted 6
         1 50-60 give 1 -> done",
    );
}

#[test]
fn checker_refuses_too_many_permits() {
    let third = |weight: u32| {
        format!(
            "1 10-20 take 1 2 -> granted 5
             2 10-20 take 2 {weight} -> granted 6
             1 30-40 give 1 -> done
             2 30-40 give 2 -> done"
        )
    };
    accepts(Model::Permits(3), &third(1));
    refuses(
        Model::Permits(3),
        "p2/t0 take 2 2 -> granted 6",
        4,
        &third(2),
    );
    let held = "1 25-25 check 1 -> held 1
                2 25-25 check 2 -> held 1";
    let text = third(2) + "\n" + held;
    possession::check(&history(&text), Model::Permits(3)).expect_err("4 of 3");
    possession::check(&history(&text), Model::Permits(4)).expect("4 of 4");
}

#[test]
fn killed_holder_has_its_lock_until_its_lease_ends() {
    // The holder was killed after its check at 30, and its lease ends at 80. The other process gets the lock before `returned`.
    let next = |returned: u64| {
        format!(
            "1 10-20 take 1 exclusive -> granted 5
             1 30-31 check 1 -> held 50
             2 40-{returned} take 2 exclusive -> granted 7
             2 90-91 check 2 -> held 10"
        )
    };
    for model in [Model::Mutex, Model::Fenced, Model::Reentrant, Model::RwLock] {
        accepts(model, &next(80));
        let text = next(79);
        refuses(model, "p2/t0 take 2 exclusive -> granted 7", 3, &text);
        possession::check(&history(&text), model).expect_err("before the lease is over");
    }
}
