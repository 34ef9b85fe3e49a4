//! `qsfs init`, `qsfs join` and `qsfs takeover`, on machines that run in the foreground. `packaging/test/homes` does
//! the same with services, a container and slow links.

mod absence;
mod absent_ssd;
mod album;
mod household;
mod image;
mod losing_side;
pub(crate) mod machine;
mod released;
mod roles;
mod rotting_disk;
mod second_home;
mod set_up;
mod soak;
mod takeover;
mod traffic;
mod wrong_clock;

pub(crate) use machine::Site;
