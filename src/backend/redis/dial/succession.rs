//! Notices that an address leads to another master, rather than to one that has restarted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backend::redis::connection::facts::info::{Role, ServerInfo};
use crate::telemetry::events::event;
use crate::telemetry::throttle::Throttle;
use crate::util::fork::PerProcess;

/// The `run_id` of the master that a new connection has last reached, and when.
#[derive(Default)]
pub(super) struct LastMaster(Mutex<Option<(String, Instant)>>);

impl LastMaster {
    pub(super) fn on_connected(&self, server: &str, info: &ServerInfo) {
        let (Some(Role::Master), Some(id)) = (info.role, &info.run_id) else {
            return;
        };
        let last = self.0.lock().replace((id.clone(), Instant::now()));
        if let Some((old_id, seen)) = last.filter(|(old_id, _)| old_id != id) {
            // After a restart, the two have not been running at the same time. Allow for rounding.
            let was_running = info.uptime > Some(seen.elapsed().as_secs().cast_signed() + 2);
            if info.was_replica || was_running {
                let name = |id| format!("{server}#{id}").into();
                report_master_change(name(&old_id), name(id));
            }
        }
    }
}

/// Reports a change once for all lockers, and rarely if an address or a slot map flaps.
pub(crate) fn report_master_change(from: Arc<str>, to: Arc<str>) {
    static CHANGES: PerProcess<Throttle<[Arc<str>; 2]>> =
        PerProcess::new(|| Throttle::every(Duration::from_secs(10)));
    if CHANGES.get().allows([Arc::clone(&from), Arc::clone(&to)]) {
        event!(info, "master_changed", %from, %to, "another master has taken over");
    }
}
