//! `qsfs init`, `qsfs join` and `qsfs takeover`, on machines that run in the foreground. These tests need the kernel,
//! sockets or real disks; all others are scripted lives of `qsfs_household`. `packaging/test/homes` adds services, a
//! container and slow links.

mod admission;
mod album;
mod filesystems;
mod household;
mod image;
mod losing_side;
pub(crate) mod machine;
mod released;
mod roles;
mod second_home;
mod set_up;
mod soak;
mod takeover;
mod traffic;

pub(crate) use machine::Site;
