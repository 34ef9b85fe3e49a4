//! How the options of one or several commands become the mount, the gateway and the disks of a machine.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::frontend::RecordingFrontend;
use crate::volumes::MachineVolume;
use MountMode::{Home, Reader, Shared, Standby, Writer};

fn server() -> Machine {
    Machine {
        has_metad: true,
        location: Some("home".parse().unwrap()),
        first_volume: MachineVolume {
            name: Some("files".parse().unwrap()),
            ..MachineVolume::default()
        },
        ..Machine::default()
    }
}

fn laptop() -> Machine {
    Machine {
        has_metad: false,
        location: None,
        ..server()
    }
}

fn request(mount_as: Option<MountMode>, has_gateway: bool) -> MachineRequest {
    MachineRequest {
        mount_as,
        s3: has_gateway.then(|| "127.0.0.1:9000".parse().unwrap()),
        has_fuse: true,
        ..MachineRequest::default()
    }
}

fn apply(machine: &mut Machine, request: &MachineRequest) {
    request
        .apply_mount(machine, true, &RecordingFrontend::default())
        .unwrap();
}

/// The options of the mount, without the one that depends on who runs the test.
fn options_of(machine: &Machine) -> String {
    let mut options = machine.mount_options();
    options.unset("allow-other");
    options.words().join(" ")
}

#[test]
fn the_mode_of_a_new_mount_follows_from_the_roles_and_the_kit() {
    for (mut machine, mode, has_gateway, may_write, expected) in [
        (server(), None, false, true, Ok("--home=home")),
        (server(), None, true, true, Ok("--home=home --shared")),
        (server(), None, false, false, Ok("-o ro")),
        (server(), Some(Writer), false, true, Ok("")),
        (server(), Some(Reader), true, true, Ok("-o ro")),
        (laptop(), None, false, true, Ok("-o ro")),
        (laptop(), None, true, true, Ok("--shared")),
        (laptop(), Some(Standby), false, true, Ok("--standby")),
        (laptop(), Some(Home), false, true, Err("needs the location")),
        (server(), Some(Writer), true, true, Err("a gateway shares")),
        (server(), Some(Shared), false, false, Err("can only read")),
        (server(), None, true, false, Err("can only read")),
    ] {
        let applied = request(mode, has_gateway).apply_mount(
            &mut machine,
            may_write,
            &RecordingFrontend::default(),
        );
        match (applied, expected) {
            (Ok(()), Ok(options)) => assert_eq!(options_of(&machine), options),
            (Err(error), Err(words)) => assert!(error.to_string().contains(words), "{error}"),
            (applied, _) => panic!("{mode:?} gave {applied:?} instead of {expected:?}"),
        }
    }
}

#[test]
fn a_repeated_command_changes_only_what_it_names() {
    let mut machine = server();
    let fsync = ServiceOption::Long("fsync=remote".into());
    apply(
        &mut machine,
        &MachineRequest {
            mount_option: vec![fsync],
            ..request(Some(Standby), false)
        },
    );
    let first = machine.clone();
    apply(&mut machine, &request(None, false));
    assert_eq!(machine, first);
    assert_eq!(
        machine.volume().mount_point(),
        Some(Path::new("/mnt/files"))
    );

    apply(&mut machine, &request(None, true));
    assert_eq!(options_of(&machine), "--fsync=remote --home=home --shared");
    apply(
        &mut machine,
        &MachineRequest {
            unset_mount_option: vec!["fsync".into()],
            ..request(None, false)
        },
    );
    assert_eq!(options_of(&machine), "--home=home --shared");
    assert!(machine.volume().s3.is_some());
}

#[test]
fn a_machine_without_a_mount_gets_none_until_it_asks_for_one() {
    for first in [
        MachineRequest {
            no_mount: true,
            ..request(None, false)
        },
        MachineRequest {
            has_fuse: false,
            ..request(None, false)
        },
    ] {
        let mut machine = server();
        for request in [first, request(None, false)] {
            apply(&mut machine, &request);
            assert_eq!(machine.volume().mount, None);
        }
        apply(&mut machine, &request(Some(Reader), false));
        assert!(machine.volume().mount.is_some());
    }
}

#[test]
fn only_the_single_disk_of_a_first_machine_gets_two_backends() {
    for (is_first, disks, expected) in [
        (
            true,
            &["a"][..],
            &[("a/qsfs", 1 << 29), ("a/qsfs-2", 1 << 29)][..],
        ),
        (false, &["a"], &[("a/qsfs", 1 << 30)]),
        (
            true,
            &["a", "b"],
            &[("a/qsfs", 1 << 30), ("b/qsfs", 1 << 30)],
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path().canonicalize().unwrap();
        let disks = disks.iter().map(|name| {
            std::fs::create_dir(base.join(name)).unwrap();
            format!("{}/{name}=1GiB", base.display()).parse().unwrap()
        });
        let request = MachineRequest {
            disks: disks.collect(),
            ..MachineRequest::default()
        };
        let mut machine = Machine {
            is_first,
            data: base.clone(),
            ..server()
        };
        request
            .apply_place(&mut machine, &RecordingFrontend::default())
            .unwrap();
        let planned = machine
            .backends
            .iter()
            .map(|backend| (backend.dir.clone(), backend.capacity_bytes));
        let expected = expected.iter().map(|(dir, bytes)| (base.join(dir), *bytes));
        assert_eq!(Vec::from_iter(planned), Vec::from_iter(expected));
    }
}

#[test]
fn a_machine_keeps_its_location_once_the_cluster_may_know_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = Machine {
        data: dir.path().to_owned(),
        name: "nas".into(),
        ..server()
    };
    let moved = |location: &str| MachineRequest {
        location: Some(location.parse().unwrap()),
        ..MachineRequest::default()
    };
    let frontend = RecordingFrontend::default();
    moved("office")
        .apply_place(&mut machine, &frontend)
        .unwrap();
    std::fs::write(machine.join_keys(), "").unwrap();
    let refusal = moved("attic")
        .apply_place(&mut machine, &frontend)
        .unwrap_err();
    assert!(
        refusal.to_string().contains("as nas at office"),
        "{refusal}"
    );
    moved("office")
        .apply_place(&mut machine, &frontend)
        .unwrap();
}

/// After `--no-mount`, the next mount was at `/mnt/files`.
#[test]
fn a_mount_returns_to_the_place_that_it_had() {
    let mut machine = server();
    let own = MachineRequest {
        mount: Some("/srv/files".into()),
        ..request(None, false)
    };
    let none = MachineRequest {
        no_mount: true,
        ..request(None, false)
    };
    for request in [&own, &none, &none, &request(Some(Reader), false)] {
        apply(&mut machine, request);
    }
    assert_eq!(machine.volume().mount, own.mount);
}
