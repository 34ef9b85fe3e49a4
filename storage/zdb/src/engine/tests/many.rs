//! The limit for the number of namespaces.

use super::{Engine, EngineError, EngineOptions, NamespaceOptions, SimMedia, options};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const ROOT: &str = "/root";

fn rooted(media: &SimMedia) -> Engine {
    let options = EngineOptions {
        root: Some(PathBuf::from(ROOT)),
        ..options(Arc::new(media.clone()))
    };
    Engine::open(options).unwrap()
}

/// Regression test: the limit was checked after the directory had been created. The directory
/// stayed, and at the next start another namespace was not opened because of it.
#[test]
fn the_namespace_limit_rejects_one_more_and_keeps_the_rest() {
    let media = SimMedia::new();
    let engine = rooted(&media);
    let mut made = 1;
    let refused = loop {
        match engine.create_namespace(&format!("ns{made}")) {
            Ok(_) => made += 1,
            Err(error) => break error,
        }
    };
    let EngineError::TooManyNamespaces { limit } = refused else {
        panic!("{refused}");
    };
    assert_eq!(made, limit);
    // Existing namespaces are opened regardless of the limit.
    let alone = Engine::open(options(Arc::new(media.clone()))).unwrap();
    let dir = Path::new(ROOT).join("more");
    alone
        .add_namespace(NamespaceOptions::new("more", dir))
        .unwrap();
    alone.close();
    engine.close();
    let engine = rooted(&media);
    assert_eq!(engine.namespace_names().len(), limit + 1);
    engine.remove_namespace("ns1").unwrap();
    assert!(engine.create_namespace("other").is_err());
    engine.remove_namespace("ns2").unwrap();
    engine.create_namespace("other").unwrap();
    engine.close();
}

/// Regression test: a name could be reused before the files of the removed namespace were gone. The
/// new namespace then lost its datafile, and with it acknowledged writes.
#[test]
fn a_name_is_reusable_only_after_its_files_are_removed() {
    let media = SimMedia::new();
    let engine = rooted(&media);
    let rounds = 300;
    std::thread::scope(|scope| {
        let removing = scope.spawn(|| {
            let mut removed = 0;
            while removed < rounds {
                match engine.remove_namespace("ns") {
                    Ok(()) => removed += 1,
                    Err(EngineError::UnknownNamespace(_)) => std::thread::yield_now(),
                    Err(error) => panic!("{error}"),
                }
            }
        });
        while !removing.is_finished() {
            match engine.create_namespace("ns") {
                Ok(namespace) => assert!(namespace.is_unused()),
                Err(EngineError::Exists(_)) => std::thread::yield_now(),
                Err(error) => panic!("{error}"),
            }
        }
    });
    engine.close();
}
