//! Checks what `qsfs dev` needs on this machine.

use anyhow::bail;
use std::fs::File;
use std::io::ErrorKind;

/// Fails if a requirement is missing, and says how to provide it.
pub(crate) fn check() -> anyhow::Result<()> {
    match File::options().read(true).write(true).open("/dev/fuse") {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => bail!(
            "/dev/fuse is missing: load the kernel module (`modprobe fuse`); in a container, start it with `--device \
             /dev/fuse --cap-add SYS_ADMIN`"
        ),
        Err(error) => bail!(
            "cannot open /dev/fuse: {error}; allow everyone to read and write it (`chmod 666 /dev/fuse`)"
        ),
    }
    let root = nix::unistd::geteuid().is_root();
    if !root && !in_path("fusermount3") {
        bail!(
            "fusermount3 is missing, and only root can mount without it: install the package fuse3"
        );
    }
    Ok(())
}

/// Checks the requirements of `--link`. Whether namespaces are allowed shows only when they are made.
pub(super) fn check_links() -> anyhow::Result<()> {
    if let Err(error) = File::options().write(true).open("/dev/net/tun") {
        bail!(
            "--link needs /dev/net/tun, which cannot be opened: {error}; run this command as root, or load the kernel \
             module (`modprobe tun`) and allow everyone to use the device (`chmod 666 /dev/net/tun`)"
        );
    }
    if !in_path("nsenter") || !in_path("unshare") {
        bail!("--link needs nsenter and unshare: install the package util-linux");
    }
    Ok(())
}

fn in_path(program: &str) -> bool {
    std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join(program).is_file()))
}
