//! Former names of public methods, for programs outside the workspace. Each calls the method of today.

use crate::cache::Cache;
use crate::push::{Pusher, SettleError};

impl Cache {
    #[doc(hidden)]
    pub fn tend(&self) {
        self.enforce_limit();
    }
}

impl Pusher {
    #[doc(hidden)]
    pub async fn hurry(&self) -> Result<(), SettleError> {
        self.retry_now().await
    }
}
