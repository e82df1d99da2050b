//! Recognizes a sentinel that has not been given its real master yet.
//!
//! OT-CONTAINER-KIT's Kubernetes operator starts each sentinel with a master at `0.0.0.0`, and
//! corrects that later. Such a *placeholder* must not take us away from our master, and must not end
//! the epoch checks, because no announcement that we subscribe to follows the correction.
//!
//! A local setup can really monitor `0.0.0.0`, and gives the same answer until the sentinel has
//! reached that server. The answer therefore ranks last in an inquiry, but is only ignored if we already
//! have another master.
//!
//! We do not recognize `127.0.0.1`, the placeholder of spotahome's operator, because it is an
//! ordinary local setup. Since 1.3.0-rc1, that operator keeps such a sentinel out of its Service.

use crate::backend::redis::sentinel::Sentinels;
use crate::backend::redis::sentinel::client::ReportedMaster;

impl Sentinels {
    /// Returns whether an answer has to be ignored, and counts as a failure of its sentinel.
    pub(super) fn is_placeholder(&self, reported: &ReportedMaster) -> bool {
        if !reported.may_be_placeholder {
            return false;
        }
        let named = self.master_at(&reported.address).server;
        let choice = self.choice.lock();
        choice.master().is_some_and(|ours| ours.name != named.name)
    }
}
