//! A SET that may not replace a value.

use super::{EngineError, Namespace, SimMedia, datafiles, opened, set, value};
use crate::engine::WriteAnswer;
use bytes::Bytes;
use futures::executor::block_on;
use qsfs_wait::block_until;

fn submit(namespace: &Namespace, value: &[u8]) -> WriteAnswer {
    let value = Bytes::copy_from_slice(value);
    namespace.submit_set_once("k".into(), value).unwrap()
}

fn is_refused(mut answer: WriteAnswer) -> bool {
    match block_on(answer.stored()) {
        Ok(_) => false,
        Err(EngineError::Worm) => true,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn only_the_first_value_is_stored_whether_it_is_batched_pending_or_durable() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    let values: [&[u8]; 4] = [b"one", b"two", b"", b"one"];
    // The first round queues up behind another write, and the second round meets the first before its sync.
    media.allow_syncs(Some(0));
    let _other = namespace.submit_set("other".into(), "x".into(), None);
    block_until("a sync is held", || media.syncs_held() == 1);
    let batched = values.map(|value| submit(&namespace, value));
    media.allow_syncs(Some(1));
    block_until("the round is synced", || {
        namespace.exists(b"other").unwrap() && media.syncs_held() == 1
    });
    let pending = values.map(|value| submit(&namespace, value));
    media.allow_syncs(None);
    assert_eq!(batched.map(is_refused), [false, true, true, false]);
    assert_eq!(pending.map(is_refused), [false, true, true, false]);
    let durable = values.map(|value| is_refused(submit(&namespace, value)));
    assert_eq!(durable, [false, true, true, false]);
    assert_eq!(namespace.get_blocking(b"k").unwrap().unwrap(), "one");
    set(&namespace, b"k", b"repaired").unwrap();
    assert_eq!(namespace.get_blocking(b"k").unwrap().unwrap(), "repaired");
}

#[test]
fn a_damaged_value_is_replaced() {
    let media = SimMedia::new();
    let (_engine, namespace) = opened(&media);
    let value = value(500, 7);
    assert!(!is_refused(submit(&namespace, &value)));
    let file = &datafiles(&media)[0];
    let stored = media.contents(file).unwrap();
    let at = stored.windows(500).position(|bytes| bytes == value);
    media.flip(file, at.unwrap() as u64 + 9, 1);
    assert!(namespace.get_blocking(b"k").is_err());
    assert!(!is_refused(submit(&namespace, &value)));
    assert_eq!(namespace.get_blocking(b"k").unwrap().unwrap(), value);
}
