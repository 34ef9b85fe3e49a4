//! The client of the Kubernetes API, and the setup of a cluster whose daemons run in pods.

pub(crate) mod api;
pub(crate) mod events;
pub(crate) mod setup;

pub use api::KubernetesApi;
pub use setup::{JoiningPod, join, keep_secrets, write_provisioner_file};
