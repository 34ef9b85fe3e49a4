//! Decides whether a machine takes the certificate of a kit in the place of the one in its cluster file.
//!
//! A cluster that does not answer has neither accepted nor refused a certificate. The question then stays open.

use crate::setup::Setup;
use crate::volumes::MountMode;
use anyhow::Context as _;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_proto::context::Context;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use std::time::Duration;

/// What is missing while the question is open.
pub(super) const UNANSWERED: &str = "the cluster has not said whether this machine can use the certificate of \
    the kit instead of its own";

/// What the cluster says to a certificate.
enum Admission {
    Accepted,
    Refused(MetadError),
    Unanswered,
}

/// Asks the cluster with the certificate of `context`. `wait` shortens the client's own deadline.
async fn ask(
    setup: &Setup,
    context: &Context,
    kit: &RecoveryKit,
    wait: Option<Duration>,
) -> anyhow::Result<Admission> {
    let context = setup.cluster.apply_to(context.clone());
    let client = context.client(ClientId::random(&mut os_rng()))?;
    let request = client.volume_by_id(kit.volume_id);
    let answer = tokio::time::timeout(wait.unwrap_or(Duration::MAX), request).await;
    Ok(match answer {
        Ok(Err(error)) if error.kind() == ErrorKind::AccessDenied => Admission::Refused(error),
        Ok(Err(error)) if error.kind() == ErrorKind::NoQuorum => Admission::Unanswered,
        Ok(_) => Admission::Accepted,
        Err(_) => Admission::Unanswered,
    })
}

/// Gives a client the certificate of the `given` kit if its own is fenced or of a former authority, and that of `kit`
/// if it has joined as a reader and shall write now. Returns false if the question stays open.
pub(super) async fn update(
    setup: &mut Setup,
    (given, kit): (Option<&RecoveryKit>, Option<&RecoveryKit>),
    wait: Option<Duration>,
) -> anyhow::Result<bool> {
    let file = setup.cluster_file()?;
    let mut is_decided = true;
    if let Some(given) = given.filter(|_| !setup.machine.is_node())
        && let Ok(present) = Context::load(&file)
    {
        is_decided = replace_refused(setup, &present, given, wait).await?;
    }
    if let Some(kit) = kit
        && let Ok(present) = Context::load(&file)
        && present.identity().peer().is_read_only()
        && setup.machine.volume().mount_as != Some(MountMode::Reader)
    {
        // The present certificate still reads, so it is not given up for one that may be fenced.
        let new = with_certificate_of(kit, &present);
        is_decided = is_accepted(setup, &new, kit, wait).await?;
        if is_decided {
            save(setup, &new)?;
        }
    }
    Ok(is_decided)
}

async fn replace_refused(
    setup: &mut Setup,
    present: &Context,
    kit: &RecoveryKit,
    wait: Option<Duration>,
) -> anyhow::Result<bool> {
    if !kit.identity.has_newer_authority_than(present.identity()) {
        match ask(setup, present, kit, wait).await? {
            Admission::Accepted => return Ok(true),
            // Certificates with one name are fenced together, so the answer would change nothing.
            Admission::Unanswered => {
                return Ok(present.identity().client_name() == kit.identity.client_name());
            }
            Admission::Refused(_) => {}
        }
    }
    // The present certificate is useless, so the new one need not be confirmed.
    let new = with_certificate_of(kit, present);
    is_accepted(setup, &new, kit, wait).await?;
    save(setup, &new).map(|()| true)
}

fn with_certificate_of(kit: &RecoveryKit, present: &Context) -> Context {
    let mut endpoints = present.endpoints().to_vec();
    // A cluster that was recovered from a mirror has a new authority, and may have other addresses.
    if kit.identity.has_newer_authority_than(present.identity()) {
        endpoints.retain(|address| !kit.endpoints.contains(address));
        endpoints.splice(0..0, kit.endpoints.iter().cloned());
    }
    Context::new(endpoints, kit.identity.clone(), None)
}

/// Fails if the cluster refuses the certificate of the kit, and returns false if it does not answer.
async fn is_accepted(
    setup: &Setup,
    new: &Context,
    kit: &RecoveryKit,
    wait: Option<Duration>,
) -> anyhow::Result<bool> {
    match ask(setup, new, kit, wait).await? {
        Admission::Accepted => Ok(true),
        Admission::Unanswered => Ok(false),
        Admission::Refused(refusal) => Err(refusal)
            .context("the kit is refused; an admin writes a new one with `qsfs key export-kit`"),
    }
}

fn save(setup: &mut Setup, new: &Context) -> anyhow::Result<()> {
    new.save(&setup.cluster_file()?)?;
    setup.has_new_certificate = true;
    setup.restart_mount();
    Ok(())
}
