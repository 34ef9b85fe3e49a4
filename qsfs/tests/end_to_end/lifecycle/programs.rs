//! Programs that need special features of a filesystem: backups with ACLs, container storage, protected logs,
//! copies that share their data. The expected results are those of ext4.

use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::is_root_to;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Permissions, flags and contents that these steps leave.
pub(super) fn picture(mount: &Path) -> String {
    shell(
        mount,
        "getfacl -Rpn acls && lsattr -R flags && cat shared/copy | sha256sum",
    )
}

const ACLS: &str = r#"
umask 022
mkdir acls; cd acls; mkdir team; chgrp 4 team; chmod 2770 team
setfacl -m u:65534:rwx,d:u:65534:rwx,d:g:4:rx team
say() { stat -c '%a %n' "$1"; getfacl -cpnE "$1" | tr '\n' ' '; echo; }
touch team/f; mkdir team/sub; (umask 077; touch team/sub/private); ln -s f team/l
for each in team/f team/sub team/sub/private; do say $each; done
stat -c '%a %F' team/l
as() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
echo secret >team/f; chmod 600 team/f; say team/f
as cat team/f 2>/dev/null || echo refused
chmod 660 team/f; as cat team/f
setfacl -b team/f; say team/f
as cat team/f 2>/dev/null || echo refused
setfacl -k team; touch team/plain; say team/plain
touch tool; chown 65534:4 tool; chmod 2755 tool
setfacl -m u:1:rx tool; stat -c '%a by root' tool
as setfacl -m u:2:rx tool; stat -c '%a by its owner, not in its group' tool
cp -a team copy; say copy
"#;

const ACLS_ON_EXT4: &str = "\
660 team/f
user::rw- user:65534:rwx group::rwx group:4:r-x mask::rw- other::---  
2770 team/sub
user::rwx user:65534:rwx group::rwx group:4:r-x mask::rwx other::--- \
default:user::rwx default:user:65534:rwx default:group::rwx default:group:4:r-x default:mask::rwx default:other::---  
660 team/sub/private
user::rw- user:65534:rwx group::rwx group:4:r-x mask::rw- other::---  
777 symbolic link
600 team/f
user::rw- user:65534:rwx group::rwx group:4:r-x mask::--- other::---  
refused
secret
660 team/f
user::rw- group::rw- other::---  
refused
644 team/plain
user::rw- group::r-- other::r--  
2755 by root
755 by its owner, not in its group
2770 copy
user::rwx user:65534:rwx group::rwx mask::rwx other::---  
";

/// Backups failed on `/var/log/journal`, which has ACLs on every Debian system.
pub(super) fn acls(cluster: &DevCluster) {
    if is_root_to("give files away") {
        assert_eq!(shell(cluster.mount(), ACLS), ACLS_ON_EXT4);
    } else {
        shell(cluster.mount(), "mkdir acls && setfacl -m u:1:rx acls");
    }
}

/// Mounts an overlay with its upper layer on the volume, as container engines do.
pub(super) fn overlay(cluster: &DevCluster) {
    if !is_root_to("mount an overlay") {
        return;
    }
    let output = shell(
        cluster.mount(),
        r#"
mkdir -p layers/{lower/dir,upper,work,merged}; cd layers
echo low >lower/f; touch lower/dir/x lower/gone
trap 'umount merged 2>/dev/null || true' EXIT
up() { mount -t overlay overlay -o "lowerdir=$PWD/lower,upperdir=$PWD/upper,workdir=$PWD/work" merged; }
up
echo up >>merged/f; mv merged/f merged/g; rm merged/gone; rm -r merged/dir; mkdir merged/dir
# What was hidden stays hidden in the next container.
umount merged; up
ls merged merged/dir; cat merged/g
stat -c '%F %t:%T %n' upper/f upper/gone
getfattr --only-values -n trusted.overlay.opaque upper/dir
"#,
    );
    let wanted = "merged:\ndir\ng\n\nmerged/dir:\nlow\nup\n\
                  character special file 0:0 upper/f\ncharacter special file 0:0 upper/gone\ny";
    assert_eq!(output, wanted);
}

fn refused<T>(what: &str, outcome: io::Result<T>) {
    let errno = outcome.err().and_then(|error| error.raw_os_error());
    assert_eq!(errno, Some(nix::libc::EPERM), "{what}");
}

/// `chattr +i` and `+a` also apply to root and to descriptors that were opened before. (On ext4, an old
/// descriptor can still overwrite a file that has become append-only.)
pub(super) fn flags(cluster: &DevCluster) {
    if !is_root_to("protect files") {
        shell(cluster.mount(), "mkdir flags");
        return;
    }
    let dir = cluster.mount().join("flags");
    let path = |name: &str| dir.join(name);
    fs::create_dir_all(path("i-dir")).unwrap();
    fs::create_dir(path("a-dir")).unwrap();
    for name in ["i-file", "a-file", "other", "i-dir/x", "a-dir/x"] {
        fs::write(path(name), b"hello").unwrap();
    }
    let open = |name: &str| OpenOptions::new().write(true).open(path(name));
    let append = |name: &str| OpenOptions::new().append(true).open(path(name));
    let before = [open("i-file").unwrap(), open("a-file").unwrap()];
    shell(&dir, "chattr +i i-file i-dir && chattr +a a-file a-dir");
    for (name, file) in ["i-file", "a-file"].iter().zip(before) {
        refused(
            "overwrite through an old descriptor",
            file.write_at(b"x", 0),
        );
        refused("open to write", open(name));
        let truncate = OpenOptions::new()
            .append(true)
            .custom_flags(nix::libc::O_TRUNC)
            .open(path(name));
        refused("open to truncate", truncate);
        refused("truncate", file.set_len(1));
        refused(
            "chmod",
            fs::set_permissions(path(name), fs::Permissions::from_mode(0o600)),
        );
        refused("chown", std::os::unix::fs::chown(path(name), Some(1), None));
        refused("link", fs::hard_link(path(name), path("link")));
        refused("rename", fs::rename(path(name), path("renamed")));
        refused("replace", fs::rename(path("other"), path(name)));
        refused("unlink", fs::remove_file(path(name)));
        assert_eq!(fs::read(path(name)).unwrap(), b"hello");
    }
    refused("append to an immutable file", append("i-file"));
    append("a-file").unwrap().write_all(b" world").unwrap();
    assert_eq!(fs::read(path("a-file")).unwrap(), b"hello world");
    for name in ["i-dir", "a-dir"] {
        refused("unlink in it", fs::remove_file(path(name).join("x")));
        refused(
            "rename out of it",
            fs::rename(path(name).join("x"), path("x")),
        );
        refused("remove it", fs::remove_dir_all(path(name)));
        fs::write(path(name).join("x"), b"its files are not protected").unwrap();
    }
    refused("create in it", File::create(path("i-dir/new")));
    File::create(path("a-dir/new")).unwrap();
    let shown = shell(&dir, "lsattr -d i-file a-file | cut -c 5,6,23-");
    assert_eq!(shown, "i- i-file\n-a a-file\n");
    let unknown = shell(&dir, "chattr +c other 2>&1 || true");
    assert!(unknown.contains("not supported"), "{unknown}");
    shell(&dir, "chattr -i i-file && rm i-file");
}

/// `cp` shares data between files instead of reading and writing it.
pub(super) fn shared_copies(cluster: &DevCluster) {
    let dir = cluster.mount().join("shared");
    fs::create_dir(&dir).unwrap();
    shell(
        &dir,
        "head -c 9000000 /dev/urandom >first && cp --reflink=auto first copy && cmp first copy",
    );
    let extents = |name: &str| {
        let path = dir.join(name);
        let output = cluster.qsfs(&["info", "--json", path.to_str().unwrap()]);
        let output: serde_json::Value = serde_json::from_str(&output.ok().stdout).unwrap();
        output["file"]["extents"].clone()
    };
    assert_eq!(extents("first"), extents("copy"));
    // The data remains when the original file is deleted.
    let sum = shell(&dir, "sha256sum <first && rm first");
    cluster.sync();
    cluster.evict();
    assert_eq!(shell(&dir, "sha256sum <copy"), sum);
}

/// `fstat` on an open directory failed with ENOENT after the directory was removed or replaced.
pub(super) fn removed_directories(cluster: &DevCluster) {
    let dir = cluster.mount().join("removed");
    fs::create_dir_all(dir.join("a")).unwrap();
    fs::create_dir(dir.join("b")).unwrap();
    fs::create_dir(dir.join("c")).unwrap();
    let open = ["a", "b"].map(|name| File::open(dir.join(name)).unwrap());
    fs::remove_dir(dir.join("a")).unwrap();
    fs::rename(dir.join("c"), dir.join("b")).unwrap();
    for file in open {
        assert_eq!(file.metadata().unwrap().nlink(), 0);
        let again = format!("/proc/self/fd/{}", file.as_raw_fd());
        assert_eq!(fs::read_dir(again).unwrap().count(), 0);
    }
    shell(
        &dir,
        "mkdir cwd && cd cwd && rmdir ../cwd && stat -c %h . | grep -x 0 && ls -a | wc -l | grep -x 0",
    );
}
