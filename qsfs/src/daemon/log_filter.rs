//! Log filters, in the syntax of `RUST_LOG`.

use tracing::level_filters::LevelFilter;

/// Pairs of log targets: a target that users may give in a filter, and the target of the library that does the
/// corresponding work.
const LIBRARY_TARGETS: [(&str, &str); 16] = [
    ("qsfs::address", "qsfs_admin::address"),
    ("qsfs::certificate", "qsfs_admin::cluster_file"),
    ("qsfs::connection", "qsfs_admin::connection"),
    ("qsfs::csi", "qsfs_csi"),
    ("qsfs::drill", "qsfs_recovery::drill"),
    ("qsfs::http", "qsfs_web::http"),
    ("qsfs::key::endpoints", "qsfs_admin::endpoints"),
    ("qsfs::kubernetes", "qsfs_csi::kubernetes"),
    ("qsfs::metad::notify", "qsfs_metad_notify"),
    ("qsfs::metrics", "qsfs_web::metrics"),
    ("qsfs::mount", "qsfs_admin::local_volume"),
    ("qsfs::web", "qsfs_web"),
    ("qsfs::zdb::data_dir", "qsfs_zdb::data_dir"),
    ("qsfs_fuse_client", "qsfs_fs"),
    ("qsfs_fuse_client", "qsfs_recovery"),
    ("qsfs_fuse_client", "qsfs_volume"),
];

/// Returns the filter to use if the user gives none. Libraries of other projects log only their problems.
pub(super) const fn default(is_daemon: bool) -> &'static str {
    if is_daemon {
        "info,openraft=warn,openraft::replication=off,openraft::engine::handler::replication_handler=off,fjall=warn,\
         lsm_tree=warn,lsm_tree::table::inner=error,sled=warn,h2=warn,hyper=warn"
    } else {
        "warn"
    }
}

/// Whether a filter is a single word that is neither a level nor one of our modules. On its own, it would hide all
/// messages, even errors.
pub(super) fn is_misspelled(filter: &str) -> bool {
    filter.chars().all(char::is_alphanumeric)
        && !filter.starts_with("qsfs")
        && filter.parse::<LevelFilter>().is_err()
}

/// Extends a filter, so that a directive such as `qsfs::csi=debug` covers the library that does the work of that
/// command. A target matches by its prefix, so `qsfs` alone covers all our crates already.
pub(super) fn with_libraries(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',').filter(|directive| {
        directive.starts_with("qsfs:") || directive.starts_with("qsfs_fuse_client")
    }) {
        let (target, level) =
            directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
        for (command, library) in LIBRARY_TARGETS {
            let below = target
                .strip_prefix(command)
                .or(command.starts_with(target).then_some(""));
            directives.extend(below.map(|below| format!("{library}{below}{level}")));
        }
    }
    // The last directive for a target wins, and that should be the user's own.
    directives.push(filter.to_owned());
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::with_libraries;

    #[test]
    fn a_filter_for_a_command_covers_its_library() {
        assert_eq!(
            with_libraries("warn,qsfs::csi::calls=debug"),
            "qsfs_csi::calls=debug,warn,qsfs::csi::calls=debug"
        );
        assert_eq!(
            with_libraries("qsfs::key"),
            "qsfs_admin::endpoints,qsfs::key"
        );
        assert!(with_libraries("qsfs_fuse_client::push=debug").contains("qsfs_volume::push=debug"));
        assert_eq!(with_libraries("qsfs=debug"), "qsfs=debug");
    }
}
