//! `qsfs init`, `qsfs join` and `qsfs takeover`, on machines that run in the foreground. `packaging/test/homes` does
//! the same with services, a container and slow links.

mod absence;
mod absent_ssd;
mod album;
mod household;
mod image;
mod locations;
mod losing_side;
mod lost_changes;
pub(crate) mod machine;
mod no_internet;
mod offsite;
mod released;
mod restored;
mod roles;
mod rotting_disk;
mod second_home;
mod set_up;
mod settings;
mod soak;
mod takeover;
mod three_votes;
mod traffic;
mod uneven_disks;
mod winner;
mod wrong_clock;

pub(crate) use machine::Site;
