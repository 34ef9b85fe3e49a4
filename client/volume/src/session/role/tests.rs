//! Applies the steps of random histories to a model of a session, which refuses every step that would be unsafe.

use super::{Duty, Role, RoleEvent, RoleSettings, RoleStep, WriterFacts};
use proptest::prelude::{any, prop, proptest};

const EVENTS: [RoleEvent; 11] = [
    RoleEvent::NoCluster,
    RoleEvent::CannotContinue,
    RoleEvent::NoLease,
    RoleEvent::LeaseAcquired,
    RoleEvent::Prepared,
    RoleEvent::TakeoverFailed,
    RoleEvent::CachesExpired,
    RoleEvent::WritesPaused,
    RoleEvent::LastPushFailed,
    RoleEvent::AllPushed,
    RoleEvent::SuccessorWrites,
];

/// What runs in a session.
#[derive(Debug, Default)]
struct Model {
    role: Role,
    lease: bool,
    following: bool,
    pushing: bool,
    writing: bool,
    fenced: bool,
}

impl Model {
    fn apply(&mut self, event: RoleEvent, settings: RoleSettings) {
        let Some((role, steps)) = self.role.after(event, settings) else {
            return;
        };
        self.lease |= event == RoleEvent::LeaseAcquired;
        for (index, step) in steps.into_iter().enumerate() {
            let can_fail = matches!(step, RoleStep::StartPushing | RoleStep::AcceptWrites);
            assert!(index == 0 || !can_fail, "{step:?} is not the first step");
            self.carry_out(step);
            self.check_safety(settings);
        }
        assert!(
            self.role != Role::Outdated || role == Role::Fenced,
            "an outdated session goes on"
        );
        self.role = role;
        self.check_role(settings);
    }

    fn carry_out(&mut self, step: RoleStep) {
        assert!(!self.fenced, "{step:?} after the fence");
        let switch = |part: &mut bool, to| {
            assert_ne!(std::mem::replace(part, to), to, "{step:?} is repeated")
        };
        match step {
            RoleStep::StartFollowing => switch(&mut self.following, true),
            RoleStep::StopFollowing => self.following = false,
            RoleStep::StartPushing => switch(&mut self.pushing, true),
            RoleStep::StopPushing => switch(&mut self.pushing, false),
            RoleStep::AcceptWrites | RoleStep::ResumeWrites => switch(&mut self.writing, true),
            RoleStep::PauseWrites => self.writing = false,
            RoleStep::HoldLeaseIdle => assert!(self.lease),
            RoleStep::DropLease | RoleStep::ReleaseLease => switch(&mut self.lease, false),
            RoleStep::RefuseWrites => self.fenced = true,
        }
    }

    fn check_safety(&self, settings: RoleSettings) {
        assert!(
            !self.writing || self.pushing,
            "nothing pushes the writes: {self:?}"
        );
        assert!(
            !self.pushing || self.lease,
            "a push without the lease: {self:?}"
        );
        assert!(
            !(self.following && self.pushing),
            "two histories in one namespace: {self:?}"
        );
        assert!(
            !(settings.has_gap && (self.following || self.pushing)),
            "{self:?} after a gap"
        );
    }

    fn check_role(&self, settings: RoleSettings) {
        assert_eq!(self.role == Role::Fenced, self.fenced);
        if self.fenced {
            return;
        }
        assert_eq!(self.role == Role::Writer, self.writing);
        let is_taking_over = matches!(self.role, Role::TakingOver { .. } | Role::Reconnecting);
        assert_eq!(self.role.holds_lease() || is_taking_over, self.lease);
        if self.role.is_offline() {
            assert!(
                !self.following && !self.pushing,
                "the state was not compared yet: {self:?}"
            );
        } else if settings.standby && !settings.has_gap && !self.lease {
            assert!(self.following, "a standby has stopped following: {self:?}");
        }
    }
}

proptest! {
    #[test]
    fn no_history_makes_a_session_write_or_push_when_it_must_not(
        events in prop::collection::vec(prop::sample::select(&EVENTS[..]), 0..200),
        superseded_at in 0..400_usize,
        standby in any::<bool>(),
        must_step_down in any::<bool>(),
        has_gap in prop::bool::weighted(0.2),
    ) {
        let settings = RoleSettings { standby, has_gap };
        let facts = WriterFacts {
            handover_requested: !must_step_down,
            request_is_settled: !must_step_down,
            lease_may_be_free: true,
            must_step_down,
        };
        let mut model = Model::default();
        for (index, event) in events.into_iter().enumerate() {
            if index == superseded_at {
                model.apply(RoleEvent::Superseded, settings);
                assert!(model.fenced);
            }
            model.apply(event, settings);
            match model.role.duty(facts, settings) {
                Some(Duty::TakeOver | Duty::Reconnect | Duty::Release) => assert!(!model.lease && !model.fenced),
                Some(Duty::HandOver | Duty::EndRequest | Duty::StepDown) => assert!(model.lease && !model.fenced),
                None => {}
            }
        }
    }
}

#[test]
fn a_writer_that_is_no_standby_takes_the_volume_back_only_until_its_successor_writes() {
    let settings = RoleSettings {
        standby: false,
        has_gap: false,
    };
    let facts = WriterFacts {
        handover_requested: false,
        request_is_settled: false,
        lease_may_be_free: true,
        must_step_down: false,
    };
    let mut model = Model::default();
    for event in [
        RoleEvent::LeaseAcquired,
        RoleEvent::Prepared,
        RoleEvent::CachesExpired,
        RoleEvent::WritesPaused,
        RoleEvent::AllPushed,
    ] {
        model.apply(event, settings);
    }
    assert!(!model.following);
    assert_eq!(model.role.duty(facts, settings), Some(Duty::TakeOver));
    model.apply(RoleEvent::SuccessorWrites, settings);
    assert_eq!(model.role.duty(facts, settings), None);
}

#[test]
#[should_panic = "a push without the lease"]
fn the_model_notices_a_lease_that_is_released_too_early() {
    let mut model = Model {
        lease: true,
        pushing: true,
        ..Model::default()
    };
    model.carry_out(RoleStep::ReleaseLease);
    model.check_safety(RoleSettings {
        standby: false,
        has_gap: false,
    });
}
