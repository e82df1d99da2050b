/// `for_reads` and `for_writes` must be connected separately. A clone is the same locker.
fn catalogue_locks(for_reads: &Locker, for_writes: &Locker) -> (Lock, Lock) {
    let reader = for_reads.reader("lock:catalogue");
    let writer = for_writes.writer("lock:catalogue");
    (reader, writer.handover_for(Duration::from_millis(400)))
}
