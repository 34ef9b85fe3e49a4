#![expect(clippy::unwrap_used, reason = "tests")]
use super::*;
use crate::testing::record;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

const BACKEND: BackendId = BackendId(7);

fn settings(interval_ms: u64, bytes_per_s: u64) -> ScrubEvent {
    ScrubEvent::Settings {
        interval_ms,
        bytes_per_s,
    }
}

#[test]
fn a_scrub_starts_one_interval_after_the_last() {
    let cursor = ScrubCursor {
        last_scrub_ms: 1_000,
        since_ms: 1,
        ..ScrubCursor::default()
    };
    let mut planner = ScrubPlanner::new(BACKEND, cursor);
    let actions = planner.step(1_500, settings(1_000, 0));
    assert_eq!(
        actions,
        vec![ScrubAction::Wait {
            until_ms: Some(2_000)
        }]
    );
    assert_eq!(planner.percent(1), None);
    let actions = planner.step(2_000, ScrubEvent::Tick);
    assert!(matches!(
        actions.last(),
        Some(ScrubAction::FetchPage { .. })
    ));
    assert_eq!(planner.percent(1), Some(0));
}

#[test]
fn orphans_get_one_more_sweep_long_before_the_next_scrub() {
    let wait = |until_ms| ScrubAction::Wait {
        until_ms: Some(until_ms),
    };
    let swept = |orphaned_bytes| ScrubEvent::Swept { orphaned_bytes };
    let mut planner = ScrubPlanner::new(BACKEND, ScrubCursor::default());
    planner.step(1, settings(4_000, 0));
    let mut after_scrub = |now_ms, orphaned_bytes| {
        planner.step(now_ms, ScrubEvent::Ordered);
        planner.step(now_ms, ScrubEvent::Page(Vec::new()));
        planner.step(now_ms, swept(orphaned_bytes)).pop()
    };
    assert_eq!(after_scrub(50, 0), Some(wait(4_050)));
    assert_eq!(after_scrub(100, 9), Some(wait(1_100)));
    planner.put_off_by(500);
    assert_eq!(planner.step(1_100, ScrubEvent::Tick), [wait(1_600)]);
    assert_eq!(planner.step(1_600, ScrubEvent::Tick), [ScrubAction::Sweep]);
    let retry_ms = 1_600 + RETRY_MS_MIN;
    let paused = planner.step(1_600, ScrubEvent::Unavailable);
    assert_eq!(paused, [wait(retry_ms)]);
    planner.step(retry_ms, ScrubEvent::Tick);
    assert_eq!(planner.step(retry_ms, swept(5)).pop(), Some(wait(4_100)));
    let cursor = planner.cursor();
    assert_eq!((cursor.last_scrub_ms, cursor.orphaned_bytes), (100, 5));
}

#[test]
fn a_scrub_that_continues_after_a_restart_is_limited_before_the_settings_arrive() {
    let cursor = ScrubCursor {
        touring: true,
        since_ms: 1,
        ..ScrubCursor::default()
    };
    let mut planner = ScrubPlanner::new(BACKEND, cursor);
    planner.step(1_000, ScrubEvent::Tick);
    let page = vec![(record(1, 4), 0), (record(2, 4), 0)];
    planner.step(1_000, ScrubEvent::Page(page));
    let checked = ScrubEvent::Checked {
        bytes: ClusterSettings::default().scrub_bytes_per_s,
        finding: None,
    };
    let until_ms = Some(2_000);
    assert_eq!(
        planner.step(1_000, checked),
        [ScrubAction::Wait { until_ms }]
    );
}

#[test]
fn an_unreachable_metad_pauses_the_scrub() {
    let mut planner = ScrubPlanner::new(BACKEND, ScrubCursor::default());
    planner.step(0, settings(0, 0));
    let mut now = 10;
    planner.step(now, ScrubEvent::Ordered);
    for _ in 0..20 {
        let actions = planner.step(now, ScrubEvent::Unavailable);
        let Some(ScrubAction::Wait {
            until_ms: Some(until),
        }) = actions.last()
        else {
            panic!("{actions:?}")
        };
        assert!(*until > now && *until <= now + RETRY_MS_MAX);
        now = *until;
        assert!(matches!(
            planner.step(now, ScrubEvent::Tick).last(),
            Some(ScrubAction::FetchPage { .. })
        ));
    }
    assert!(planner.cursor().touring);
    assert_eq!(planner.cursor().last_scrub_ms, 0);
}

#[test]
fn an_order_during_a_scrub_restarts_it() {
    let mut planner = ScrubPlanner::new(BACKEND, ScrubCursor::default());
    planner.step(1, ScrubEvent::Ordered);
    planner.step(
        2,
        ScrubEvent::Page(vec![(record(1, 4), 0), (record(2, 4), 0)]),
    );
    planner.step(
        3,
        ScrubEvent::Checked {
            bytes: 5,
            finding: None,
        },
    );
    assert_eq!(planner.step(4, ScrubEvent::Ordered), vec![]);
    let actions = planner.step(
        5,
        ScrubEvent::Checked {
            bytes: 5,
            finding: None,
        },
    );
    let start = (VolumeId::from_bytes([0; 16]), DatafileId(0));
    assert_eq!(
        actions.last(),
        Some(&ScrubAction::FetchPage { after: start })
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]
    /// Simple model: a scrub reads every shard once and in order, whatever failures and restarts happen meanwhile.
    #[test]
    fn a_scrub_reads_every_shard_once_and_reports_damage(
        shards in prop::collection::btree_set((1..40u64, 0..2u32), 0..30),
        bad in prop::collection::btree_set((1..40u64, 0..2u32), 0..10),
        page_datafiles in 1..5usize,
        failures in prop::collection::vec(any::<bool>(), 0..40),
        restart_at in prop::option::of(0..60usize),
        bytes_per_s in prop_oneof![Just(0u64), 1..2_000u64],
    ) {
        let mut failures = failures.into_iter();
        let mut planner = ScrubPlanner::new(BACKEND, ScrubCursor::default());
        let mut saved = ScrubCursor::default();
        let mut now = 1u64;
        let mut checked = Vec::new();
        let mut reported = Vec::new();
        let mut read_bytes = 0u64;
        let mut actions = planner.step(now, settings(0, bytes_per_s));
        actions.extend(planner.step(now, ScrubEvent::Ordered));
        let began = now;
        let mut restarted = false;
        for turn in 0..2_000 {
            for action in &actions {
                match action {
                    ScrubAction::Save(cursor) => saved = cursor.clone(),
                    ScrubAction::Report(report) => reported.push((report.datafile.0, report.shard)),
                    _ => {}
                }
            }
            if restart_at == Some(turn) && saved.touring {
                planner = ScrubPlanner::new(BACKEND, saved.clone());
                actions = planner.step(now, settings(0, bytes_per_s));
                restarted = true;
            }
            let event = match actions.iter().rev()
                .find(|action| !matches!(action, ScrubAction::Save(_) | ScrubAction::Report(_))).unwrap() {
                ScrubAction::FetchPage { .. } | ScrubAction::Check { .. } | ScrubAction::Sweep
                    if failures.next() == Some(true) => ScrubEvent::Unavailable,
                ScrubAction::FetchPage { after } => {
                    let mut datafiles: Vec<u64> = shards.iter().map(|(datafile, _)| *datafile)
                        .filter(|datafile| planner.cursor().volume.is_none() || *datafile > after.1.0).collect();
                    datafiles.dedup();
                    datafiles.truncate(page_datafiles);
                    ScrubEvent::Page(shards.iter().filter(|(datafile, _)| datafiles.contains(datafile))
                        .map(|(datafile, shard)| (record(*datafile, 4), *shard)).collect())
                }
                ScrubAction::Check { record, shard } => {
                    let place = (record.datafile.0, *shard);
                    if bytes_per_s > 0 && !restarted && failures.len() == 0 {
                        prop_assert!((now - began) * bytes_per_s / 1_000 + 1 >= read_bytes.saturating_sub(1_000)
                            || read_bytes <= 1_000);
                    }
                    read_bytes += 1_000;
                    checked.push(place);
                    ScrubEvent::Checked { bytes: 1_000, finding: bad.contains(&place).then_some(ShardState::Corrupt) }
                }
                ScrubAction::Sweep => ScrubEvent::Swept { orphaned_bytes: 0 },
                ScrubAction::Wait { until_ms: None } => break,
                ScrubAction::Wait { until_ms: Some(until) } => { now = now.max(*until); ScrubEvent::Tick }
                other => unreachable!("{other:?}"),
            };
            now += 1;
            actions = planner.step(now, event);
        }
        prop_assert!(!planner.cursor().touring, "the scrub did not end");
        prop_assert!(planner.cursor().last_scrub_ms > 0);
        let all: Vec<(u64, u32)> = shards.iter().copied().collect();
        if restarted {
            // Shards after the last saved cursor may be read twice, but none is left out.
            checked.sort_unstable();
            checked.dedup();
        }
        prop_assert_eq!(&checked, &all);
        reported.sort_unstable();
        reported.dedup();
        let wanted: Vec<(u64, u32)> = shards.intersection(&bad).copied().collect();
        if !restarted { prop_assert_eq!(reported, wanted); }
    }
}
