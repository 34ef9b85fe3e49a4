//! End-to-end tests: clusters of real processes, used like people and scripts use them, through the binary, its
//! exit codes, `status --json` and mounts.
//!
//! One module per subject. The harness is `qsfs_jepsen_tests`; `docs/internals/testing.md` lists what a machine needs.
//! To run some of them: `cargo test -p qsfs --test end_to_end quota`.

#![expect(clippy::unwrap_used, reason = "tests")]

mod access;
mod age;
mod agents;
mod authority;
mod bench;
mod busy_mount;
mod certificates;
mod clocks;
mod cluster_changes;
mod credentials;
mod csi;
mod disks;
mod drill;
mod elections;
mod emulation;
mod failover;
mod filled_cluster;
mod followers;
mod fsck;
mod full_cluster;
mod going_back;
mod guides;
mod hardship;
mod harness;
mod idle_disks;
mod kernel_cache;
mod large_files;
mod library;
mod lifecycle;
mod link_limits;
mod linux_mount;
mod location_failure;
mod losses;
mod manual_cluster;
mod manual_setup;
mod metad_backup;
mod metad_faults;
mod metad_members;
mod metad_operator;
mod monitoring;
mod mount_helpers;
mod nat;
mod notify;
mod offline;
mod read_cache;
mod rebalance;
mod recover;
mod recovery_kits;
mod reinstall;
mod released_data;
mod removed_volumes;
mod repair_controls;
mod replace;
mod retention;
mod retention_space;
mod s3_access;
mod s3_clients;
mod s3_failures;
mod service_users;
mod shared_histories;
mod shared_mounts;
mod shared_programs;
mod shared_recovery;
mod shared_semantics;
mod shared_status;
mod shared_stranded;
mod shares;
mod sick_disks;
mod slow_links;
mod smallest_cluster;
mod snapshots;
mod soak;
mod storage_limit;
mod stranded_data;
mod volume_changes;
mod warm_and_pin;
mod watch;
mod write_behind;
mod write_once;
mod zdb_server;
