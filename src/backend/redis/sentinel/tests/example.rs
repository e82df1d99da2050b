//! Runs the example in the documentation of `choice.rs`.

use super::steps::{Inquiry, Named, Step};
use super::subject::Subject;
use crate::backend::redis::sentinel::choice::InquiryKind::{self, EpochCheck, Ordinary};

const A: u16 = 1;
const B: u16 = 2;
const Z: u16 = 3;

fn reply(kind: InquiryKind, port: u16, epoch: u64) -> Step {
    let epoch = Some(epoch);
    Step::Reply(Inquiry {
        kind,
        has_majority: port != Z,
        ..Inquiry::unanimous(Named { port, epoch })
    })
}

/// Returns the master, the accepted epoch and the pending epoch after step 1 and these steps.
fn after(steps: &[&Step]) -> (u16, u64, Option<u64>) {
    let mut subject = Subject::new();
    subject.apply(&reply(Ordinary, A, 5));
    for step in steps {
        subject.apply(step);
    }
    let view = subject.view().unwrap();
    let pending = view.pending.and_then(|it| it.epoch);
    (view.master.port, view.master.epoch.unwrap(), pending)
}

#[test]
fn recreated_sentinels_have_the_documented_outcomes() {
    let (check, stale) = (&reply(EpochCheck, A, 0), &reply(Ordinary, Z, 4));
    let (announcement, new) = (&Step::Promotion(A), &reply(Ordinary, B, 1));
    assert_eq!(after(&[check]), (A, 5, Some(0)));
    assert_eq!(after(&[check, stale]), (A, 5, Some(0)));
    assert_eq!(after(&[check, stale, announcement]), (A, 0, None));
    assert_eq!(after(&[check, stale, announcement, new]), (B, 1, None));

    assert_eq!(after(&[check, stale, new]), (B, 1, None));
    assert_eq!(after(&[stale, announcement, new]), (A, 5, None));
    assert_eq!(after(&[&reply(Ordinary, A, 0), stale]), (Z, 4, None));
    assert_eq!(after(&[check, stale, announcement, stale]), (Z, 4, None));
}
