//! `qsfs volume rename`.

use crate::output::print_plan;
use anyhow::bail;
use qsfs_admin::connection::ClusterConnection;
use qsfs_proto::api::Mutation;
use qsfs_zstor::id::VolumeName;

pub(super) async fn run(
    connection: &ClusterConnection,
    name: &VolumeName,
    new_name: &VolumeName,
    apply: bool,
) -> anyhow::Result<()> {
    let volume = connection.volume(name).await?;
    if connection.volume(new_name).await.is_ok() {
        bail!("there is already a volume {new_name}; choose another name");
    }
    if apply {
        connection
            .apply(Mutation::RenameVolume {
                volume: volume.id,
                name: new_name.clone(),
            })
            .await?;
        qsfs_admin::saved_kit::restore(&connection.state_dir()?, &volume, new_name)?;
    }
    print_plan(
        &format!(
            "rename volume {name} to {new_name}\nrunning mounts continue; new ones need the new name, also in \
             /etc/fstab and services\n\
             a service follows by itself if `qsfs init` or `qsfs join` has given it QSFS_VOLUME_ID"
        ),
        apply,
    )
}
