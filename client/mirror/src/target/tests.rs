//! Addresses, credentials, and the guards of a directory.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::credentials::BucketAccess;
use super::directory::missing_mount;
use super::{Creation, MirrorAddress, MirrorPlace};
use crate::error::MirrorError;
use crate::mirror::Mirror;
use futures::stream::{self, StreamExt};
use proptest::prelude::{ProptestConfig, proptest};
use proptest::test_runner::RngSeed;
use qsfs_zstor::id::VolumeId;
use std::path::Path;

const KEY: &str = "aws_access_key_id = ID\naws_secret_access_key = se/cr+et=\n";

fn access(file: Option<&str>, variables: &[(&str, &str)]) -> Result<BucketAccess, MirrorError> {
    let variable = |name: &str| {
        Some(
            variables
                .iter()
                .find(|(other, _)| *other == name)?
                .1
                .to_owned(),
        )
    };
    BucketAccess::from_settings(file, &variable)
}

#[test]
fn a_target_is_a_path_or_a_bucket_with_a_prefix() {
    let shown =
        |text: &str| MirrorAddress::parse(Path::new(text)).map(|address| address.to_string());
    assert_eq!(shown("S3://b/my files/x/").unwrap(), "s3://b/my files/x");
    assert_eq!(shown("s3://b/").unwrap(), "s3://b");
    assert_eq!(shown("/disk//a/./b/").unwrap(), "/disk/a/b");
    for wrong in [
        "https://id:secret@host/b",
        "s3://id:secret@b",
        "s3:///x",
        "s3://b/../x",
    ] {
        assert!(!shown(wrong).unwrap_err().to_string().contains("secret"));
    }
}

#[test]
fn no_spelling_of_a_server_sends_the_requests_to_amazon() {
    let server = |found: Result<BucketAccess, MirrorError>| {
        found.map(|access| access.server().to_owned()).ok()
    };
    let in_file = |line| {
        server(access(
            Some(&format!("{KEY}region = eu\n{line} = s3.example.org\n")),
            &[],
        ))
    };
    assert_eq!(in_file("endpoint").as_deref(), Some("s3.example.org"));
    assert_eq!(in_file("AWS_ENDPOINT").as_deref(), Some("s3.example.org"));
    assert_eq!(in_file("S3_ENDPOINT"), None);
    let from_systemd = [
        ("aws_access_key_id", "ID"),
        ("aws_secret_access_key", "secret"),
        ("region", "eu"),
        ("endpoint_url", "https://s3.example.org"),
    ];
    assert_eq!(
        server(access(None, &from_systemd)).as_deref(),
        Some("s3.example.org")
    );
}

#[test]
fn a_symlink_is_followed_even_if_its_disk_is_missing() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().canonicalize().unwrap();
    std::os::unix::fs::symlink("disks/usb", dir.join("link")).unwrap();
    std::os::unix::fs::symlink("loop", dir.join("loop")).unwrap();
    for (given, real) in [
        ("link/qsfs", "disks/usb/qsfs"),
        ("link/../other", "disks/other"),
        ("loop/a", "loop/a"),
    ] {
        let address = MirrorAddress::parse(&dir.join(given)).unwrap();
        assert_eq!(address, MirrorAddress::Directory(dir.join(real)));
    }
}

#[test]
fn credentials_are_read_as_aws_and_as_shells_write_them() {
    let ini = format!("[other]\r\nregion = no\r\n[default]\r\n{KEY}region=eu-west-1\r\n");
    let aws = access(Some(&ini), &[("AWS_ACCESS_KEY_ID", "other")]).unwrap();
    assert_eq!(
        (&*aws.key.key_id, &*aws.key.secret_key),
        ("ID", "se/cr+et=")
    );
    assert_eq!(
        aws.url_of("b").unwrap(),
        "https://b.s3.eu-west-1.amazonaws.com"
    );
    assert_eq!(
        aws.url_of("a.b").unwrap(),
        "https://s3.eu-west-1.amazonaws.com/a.b"
    );
    let script = "# mine\nexport\tAWS_ACCESS_KEY_ID='ID' # note\nAWS_SECRET_ACCESS_KEY=\"x\"\n";
    let own = access(
        Some(script),
        &[("AWS_ENDPOINT_URL", "HTTP://Nas.invalid:80/")],
    )
    .unwrap();
    assert_eq!(own.url_of("b").unwrap(), "http://nas.invalid/b");
    assert!(!format!("{aws:?}").contains("se/cr"));
}

#[test]
fn missing_settings_are_an_error_and_never_a_default() {
    let problem =
        |file, variables: &[(&str, &str)]| access(file, variables).unwrap_err().to_string();
    assert!(problem(None, &[("AWS_REGION", "eu-west-1")]).contains("there are no credentials"));
    assert!(problem(Some(KEY), &[]).contains("neither a server nor a region"));
    assert!(
        problem(Some("[other]\naws_access_key_id = ID"), &[])
            .contains("no key for the profile default")
    );
    let style = |style| {
        [
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:3900"),
            ("AWS_ADDRESSING_STYLE", style),
        ]
    };
    assert!(problem(Some(KEY), &style("virtal")).contains("path or virtual"));
    assert!(
        access(Some(KEY), &style("virtual"))
            .unwrap()
            .url_of("b")
            .is_err()
    );
    for url in [
        "https://host/bucket",
        "ftp://host",
        "https://id:secret@host",
        "https://host:99999",
    ] {
        let text = problem(Some(KEY), &[("AWS_ENDPOINT_URL", url)]);
        assert!(
            text.contains("must look like") && !text.contains("id:secret"),
            "{url}"
        );
    }
}

#[test]
fn a_mount_point_of_fstab_must_be_mounted() {
    let fstab = "# a\nUUID=1 / ext4 defaults 0 1\nLABEL=usb /srv/my\\040disk ext4 noauto 0 0\n";
    let missing = |target: &str, mounts| missing_mount(Path::new(target), fstab, mounts);
    assert_eq!(
        missing("/srv/my disk/qsfs", "").unwrap(),
        Path::new("/srv/my disk")
    );
    assert_eq!(
        missing(
            "/srv/my disk/qsfs",
            "/dev/sdb1 /srv/my\\040disk ext4 rw 0 0"
        ),
        None
    );
    assert_eq!(missing("/srv/other", ""), None);
}

#[tokio::test]
async fn a_directory_gets_whole_files_or_nothing_and_is_never_made_again() {
    let dir = tempfile::tempdir().unwrap();
    let usb = dir.path().join("usb");
    let mirror = Mirror::new(
        MirrorPlace::Directory(usb.clone()),
        VolumeId::from_bytes([1; 16]),
        Default::default(),
    )
    .unwrap();
    let target = &mirror.target;
    target.prepare(Creation::IfMounted).await.unwrap();
    let broken = stream::iter([Ok("half".into()), Err(MirrorError::WrongShard(0))]);
    assert!(target.put("lists/a", 8, broken.boxed()).await.is_err());
    assert!(target.get("lists/a", None).await.unwrap_err().is_loss());
    // A check of the filesystem can turn a directory into a file.
    mirror.put_text("objects/00", String::new()).await.unwrap();
    assert!(
        target
            .get("objects/00/a", None)
            .await
            .unwrap_err()
            .is_loss()
    );

    std::fs::rename(&usb, dir.path().join("unplugged")).unwrap();
    assert!(mirror.put_text("lists/a", "text".to_owned()).await.is_err());
    assert!(!target.get("lists/a", None).await.unwrap_err().is_loss());
    assert!(matches!(
        target.prepare(Creation::Never).await,
        Err(MirrorError::Unplugged { .. })
    ));
    assert!(!usb.exists());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(71), ..ProptestConfig::default() })]

    #[test]
    fn any_endpoint_gives_an_error_or_a_valid_url(url in "(https?://)?[a-zA-Z0-9.:/@\\[\\] %é-]{0,12}") {
        let given = access(Some(&format!("{KEY}endpoint_url = {url}")), &[]);
        if let Ok(url) = given.and_then(|access| access.url_of("b")) {
            assert!(url.parse::<http::Uri>().is_ok());
        }
    }
}

#[test]
fn only_a_server_that_looks_like_a_provider_is_a_witness_of_time() {
    let is_witness = |url| {
        let access = access(Some(&format!("{KEY}endpoint_url = {url}\n")), &[]).unwrap();
        access.clock() == super::TargetClock::Independent
    };
    assert!(is_witness("https://s3.example.com"));
    for url in [
        "http://nas.example",
        "https://nas.example:9000",
        "https://localhost",
        "https://127.0.0.1",
    ] {
        assert!(!is_witness(url), "{url}");
    }
}
