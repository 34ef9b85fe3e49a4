//! The client of the Kubernetes API, and the setup of a cluster whose daemons run in pods.

mod api;
mod events;
mod objects;
pub(crate) mod setup;

pub use api::KubernetesApi;
pub(crate) use events::EventSubject;
pub(crate) use objects::Secret;
pub(crate) use setup::is_due;
pub use setup::{JoiningPod, join, keep_secrets, write_provisioner_file};
