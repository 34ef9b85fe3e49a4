//! Deprecated names that an earlier release exported and that QSFS itself no longer uses. Each module here
//! belongs to the module of the same name.

mod plan {
    use crate::plan::unread::can_hide_stripe;
    use crate::plan::{RecoveryPlan, VolumePlan};
    use qsfs_proto::api::Backend;
    use qsfs_zstor::policy::Policy;

    impl RecoveryPlan {
        /// Counts it as a loss if the `unread` backends may have a journal that meets the policy. Returns whether they
        /// may.
        #[doc(hidden)]
        #[deprecated = "use `allow_for_hidden_pushes`, which also counts pushes below the policy"]
        pub fn allow_for_unread(
            &mut self,
            unread: &[&Backend],
            policy: Policy,
            planned: &mut VolumePlan,
        ) -> bool {
            let may_hide = can_hide_stripe(unread, policy);
            if may_hide {
                self.note_unread(planned);
            }
            may_hide
        }
    }
}

pub(crate) mod unpushed {
    use crate::unpushed::{ChangedFile, ExportConnection, UnpushedEpoch};
    use qsfs_proto::context::Context;
    use qsfs_volume::error::MountError;
    use qsfs_volume::fetch::Fetcher;
    use qsfs_volume::kit::RecoveryKit;
    use std::sync::Arc;

    /// Datafiles of one epoch, some of which were not pushed.
    #[deprecated = "use `UnpushedEpoch`"]
    pub type Kept = UnpushedEpoch;

    /// A file that has changed since the last push.
    #[deprecated = "use `ChangedFile`"]
    pub type Changed = ChangedFile;

    /// Connects to the cluster of a volume. Must be called within a Tokio runtime.
    #[deprecated = "use `ExportConnection::open`"]
    pub async fn connect(context: &Context, kit: &RecoveryKit) -> Result<Arc<Fetcher>, MountError> {
        let connection = ExportConnection::open(context, kit).await?;
        Ok(connection.fetcher(Arc::clone(&connection.cluster)))
    }
}

#[cfg(test)]
mod tests {
    #![expect(deprecated, reason = "pins the released names")]

    use crate::unpushed::{self, ChangedFile, UnpushedEpoch};

    #[test]
    fn released_names_still_compile() {
        let _: fn(unpushed::Kept) -> UnpushedEpoch = |kept| kept;
        let _: fn(unpushed::Changed) -> ChangedFile = |changed| changed;
        let _ = unpushed::connect;
        let _ = crate::plan::RecoveryPlan::allow_for_unread;
    }
}
