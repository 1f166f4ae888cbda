//! `leasehold once --schedule` on hosts that disagree about the time zone.

use crate::once::{age_occurrence, zone_at_hour};
use crate::prelude::*;

const NIGHTLY: &str = "once --schedule '0 3 * * *' job -- echo ran";

/// Calls `args` on a host where it is `hour` o'clock, and asserts that it runs without a warning.
#[track_caller]
fn runs_at(cli: &mut Cli, hour: u64, args: &str) {
    cli.set("TZ", zone_at_hour(hour));
    cli.run(args).success().stdout("ran\n").stderr("");
}

#[track_caller]
fn is_skipped_at(cli: &mut Cli, hour: u64, args: &str) {
    cli.set("TZ", zone_at_hour(hour));
    cli.fails(args, 0, "different schedule or time zone");
}

#[rstest]
fn one_schedule_in_two_zones_runs_once_a_day(mut cli: Cli) {
    runs_at(&mut cli, 9, NIGHTLY);
    is_skipped_at(&mut cli, 4, NIGHTLY);
    is_skipped_at(&mut cli, 4, "once --schedule '00 3 ? * 0-6' job -- false");

    age_occurrence(&cli, 24);
    runs_at(&mut cli, 9, NIGHTLY);
    is_skipped_at(&mut cli, 4, NIGHTLY);
}

#[rstest]
fn other_zone_takes_over_once_the_first_misses_its_occurrence(mut cli: Cli) {
    runs_at(&mut cli, 9, NIGHTLY);
    age_occurrence(&cli, 24);
    runs_at(&mut cli, 4, NIGHTLY);
}

#[rstest]
fn forced_run_in_another_zone_does_not_suppress_the_next_occurrence(mut cli: Cli) {
    runs_at(&mut cli, 9, NIGHTLY);
    runs_at(&mut cli, 4, &NIGHTLY.replace("once", "once --force"));
    age_occurrence(&cli, 21);
    runs_at(&mut cli, 6, NIGHTLY);
}

/// The laptop's own occurrence is later than the fleet's at 4 o'clock, and earlier at 20 o'clock.
#[rstest]
#[ignore = "long level"]
fn retry_in_another_zone_completes_the_occurrence_that_failed(
    mut cli: Cli,
    #[values(4, 20)] hour: u64,
    #[values("once", "once --force")] once: &str,
) {
    cli.set("TZ", zone_at_hour(9));
    cli.run(&NIGHTLY.replace("echo ran", "false")).code(1);
    let fleet = cli.env["TZ"].clone();
    runs_at(&mut cli, hour, &NIGHTLY.replace("once", once));
    let history = cli.client.job("job").history().unwrap();
    assert_eq!(history[0].occurrence, history[1].occurrence);
    cli.set("TZ", fleet);
    cli.run(NIGHTLY).success().stdout("").stderr("");

    age_occurrence(&cli, 21);
    runs_at(&mut cli, 6, NIGHTLY);
}

#[rstest]
#[ignore = "long level"]
fn forgetting_a_job_moves_it_to_another_zone(mut cli: Cli) {
    let office_hours = NIGHTLY.replace("0 3", "30 9-17");
    runs_at(&mut cli, 20, &office_hours);
    cli.set("TZ", zone_at_hour(10));
    cli.fails(&office_hours, 0, "'leasehold forget'");
    cli.ok("forget job");
    for hour in [10, 11, 12] {
        runs_at(&mut cli, hour, &office_hours);
        age_occurrence(&cli, 1);
    }
}

/// A container's `/etc/localtime` is such a link, if the host's file is mounted over it.
#[rstest]
fn local_zone_is_what_its_file_contains(mut cli: Cli) {
    // A TZif file of version 1 with no transitions, and one offset of nine hours.
    let mut tokyo = b"TZif".to_vec();
    tokyo.resize(36, 0);
    for number in [1_u32, 4, 9 * 3600] {
        tokyo.extend(number.to_be_bytes());
    }
    tokyo.extend(b"\0\0JST\0");
    cli.write("host", tokyo);
    let mount = "mkdir zoneinfo && mv host zoneinfo/UTC && ln -s zoneinfo/UTC localtime";
    cli.sh(mount).finish().success();
    cli.set("TZ", format!(":{}", cli.path("localtime").display()));
    let occurrence = cli.ok("once --schedule @daily job -c 'echo $LEASEHOLD_OCCURRENCE'");
    assert_contains_all(&occurrence, &["T15:00:00Z"]);
}

/// Each new schedule has an occurrence inside the period that the old one has completed.
#[rstest]
fn changed_schedule_is_not_mistaken_for_another_zone(
    mut cli: Cli,
    #[values("'0 4 * * *'", "'1 3 * * *'", "'0 3,4 * * *'", "@hourly")] schedule: &str,
) {
    runs_at(&mut cli, 9, NIGHTLY);
    runs_at(&mut cli, 9, &NIGHTLY.replace("'0 3 * * *'", schedule));
}

/// Version 0.1 and `--every` both replace the period, and leave the stored schedule as it is.
#[rstest]
fn stored_schedule_applies_only_to_its_own_period(
    mut cli: Cli,
    #[values("occurrence", "next")] field: &str,
) {
    runs_at(&mut cli, 9, NIGHTLY);
    cli.redis(&format!("HINCRBY {{job}}:lh:job:completion {field} 60000"));
    // Their attempts name no cron schedule.
    cli.redis("DEL {job}:lh:job:history");
    runs_at(&mut cli, 4, NIGHTLY);
}

#[rstest]
#[ignore = "long level"]
fn cron_tz_that_differs_from_local_time_requires_a_zone(mut cli: Cli) {
    cli.set("TZ", "UTC");
    cli.set("CRON_TZ", "Asia/Tokyo");
    let error = cli.fails("once --schedule '0 9-17 * * *' job -- true", 64, "CRON_TZ");
    assert_contains_all(&error, &["--timezone", "\"Asia/Tokyo\"", "\"UTC\""]);

    for (name, flags) in [
        ("a", "--schedule '0 9-17 * * *' --timezone Asia/Tokyo"),
        ("b", "--schedule '0 9-17 * * *' --timezone UTC"),
        ("c", "--schedule 'CRON_TZ=Asia/Tokyo 0 9-17 * * *'"),
        ("d", "--schedule '*/5 * * * *'"),
        ("e", "--every 1h"),
    ] {
        assert_eq!(cli.ok(&format!("once {flags} {name} -- echo ran")), "ran\n");
    }
}

#[rstest]
#[case("Asia/Tokyo\r\n")]
#[case("\n Asia/Tokyo \n")]
fn whitespace_around_a_zone_is_ignored_or_shown(mut cli: Cli, #[case] zone: &str) {
    let once =
        |args: &str| format!("once --schedule @daily {args} -c 'echo $LEASEHOLD_OCCURRENCE'");
    cli.set("TZ", "Asia/Tokyo");
    cli.set("CRON_TZ", zone);
    for args in ["a", "--timezone \"$CRON_TZ\" b"] {
        assert_contains_all(&cli.ok(&once(args)), &["T15:00:00Z"]);
    }
    // Other programs would read this as UTC.
    cli.set("TZ", zone);
    cli.fails(&once("c"), 64, &format!("{zone:?} in $TZ"));
}

#[rstest]
fn byte_order_mark_in_a_zone_is_shown(mut cli: Cli, #[values("TZ", "CRON_TZ")] name: &'static str) {
    cli.set("TZ", "Asia/Tokyo");
    cli.set(name, "\u{feff}Asia/Tokyo");
    let error = cli.fails(NIGHTLY, 64, r"\u{feff}Asia/Tokyo");
    assert_contains_all(&error, &[&format!("${name}")]);
}
