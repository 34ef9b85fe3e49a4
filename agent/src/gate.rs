//! Holds background work while an admin has paused it.

use tokio::sync::watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum GateState {
    #[default]
    Open,
    Paused,
    /// The agent has just started, and asks metad whether the work is paused.
    Asking,
}

/// Work passes the gate before each step. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Gate(watch::Sender<GateState>);

impl Gate {
    pub(crate) fn set_paused(&self, paused: bool) {
        self.0.send_replace(if paused {
            GateState::Paused
        } else {
            GateState::Open
        });
    }

    /// Closes the gate while the agent asks metad whether the work is paused, and opens it afterwards. A paused gate
    /// stays closed.
    pub(crate) fn set_asking(&self, asking: bool) {
        self.0.send_modify(|state| {
            if *state != GateState::Paused {
                *state = if asking {
                    GateState::Asking
                } else {
                    GateState::Open
                };
            }
        });
    }

    pub(crate) fn is_open(&self) -> bool {
        *self.0.borrow() == GateState::Open
    }

    /// Waits until the gate is open.
    pub(crate) async fn pass(&self) {
        self.wait_for(true).await;
    }

    /// Waits until the gate is closed.
    pub(crate) async fn closed(&self) {
        self.wait_for(false).await;
    }

    async fn wait_for(&self, open: bool) {
        let mut state = self.0.subscribe();
        // This cannot fail while `self` holds a sender.
        drop(
            state
                .wait_for(|state| (*state == GateState::Open) == open)
                .await,
        );
    }
}
