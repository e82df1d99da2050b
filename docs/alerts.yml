# Prometheus alerting rules for redlease. Add this file to `rule_files` in prometheus.yml.
#
# `increase` cannot see an event that happens before a series is first scraped, for example just after a
# process starts. The second half of an expression covers that case: the counter is above zero, and it had
# another value, or none, before the window. `last_over_time` keeps a failed scrape from resolving the alert.
groups:
  - name: redlease
    rules:
      - alert: RedleaseLockLost
        expr: |
          increase(redlease_lost_total{reason!~"closed|max_hold"}[5m]) > 0
          or (
            last_over_time(redlease_lost_total{reason!~"closed|max_hold"}[5m]) > 0
            unless last_over_time(redlease_lost_total[5m]) == last_over_time(redlease_lost_total[1d] offset 5m)
          )
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} lost a lock ({{ $labels.reason }})"
          description: >-
            Two processes may have been working at the same time. Find the lock in the lease_lost event, then
            check what its holder did, and whether your data store checks fencing tokens.

      - alert: RedleaseJobHangs
        expr: |
          increase(redlease_lost_total{reason="max_hold"}[1h]) > 0
          or (
            last_over_time(redlease_lost_total{reason="max_hold"}[1h]) > 0
            unless last_over_time(redlease_lost_total[1h]) == last_over_time(redlease_lost_total[1d] offset 1h)
          )
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} held a lock for longer than its max_hold"
          description: The job may still be running without the lock. The lease_lost event names the lock.

      - alert: RedleaseCannotAcquire
        expr: |
          sum without (problem) (
            increase(redlease_acquire_problems_total{problem=~"error|outage"}[5m]) > 0
            or (
              last_over_time(redlease_acquire_problems_total{problem=~"error|outage"}[5m]) > 0
              unless last_over_time(redlease_acquire_problems_total[5m])
                == last_over_time(redlease_acquire_problems_total[1d] offset 5m)
            )
          )
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot acquire locks"
          description: >-
            Redis is unavailable or is refusing requests, or a lock has an invalid option. Check the errors that
            the calls returned, and the server_silent and writes_refused events.

      - alert: RedleaseLeasesAtRisk
        expr: increase(redlease_renewals_total{outcome="unanswered"}[5m]) > 10
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is failing to renew its leases"
          description: Redis or the network is slow or down. If this continues, locks will be lost.

      - alert: RedleaseWaitsTooLong
        expr: |
          increase(redlease_acquire_problems_total{problem="long_wait"}[2m]) > 0
          or (
            last_over_time(redlease_acquire_problems_total{problem="long_wait"}[2m]) > 0
            unless last_over_time(redlease_acquire_problems_total[2m])
              == last_over_time(redlease_acquire_problems_total[1d] offset 2m)
          )
        # If an occasional wait of more than 10 s is normal, set this to the longest acceptable wait plus 2m.
        # Long waits that are less than 2m apart count as one.
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has waited more than 10 s for a lock"
          description: >-
            The holder may be hanging, or the lock may be overloaded. The still_waiting and waiting_for_own_lock
            events name the lock, and Locker::list shows who holds it. Short waits add up, so a host that keeps
            losing a brief try_lock_for also raises this alert, without those events. Use try_lock or a campaign there.

      - alert: RedleaseServerFailing
        expr: increase(redlease_server_failures_total[4m]) > 0
        # With a scrape every minute, of which one fails, the samples in this window still span 2m.
        # The expression holds for 4m after the last failure, so an outage of under 3m stays silent.
        for: 7m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use {{ $labels.server }}"
          description: >-
            A quorum server or a sentinel keeps failing, so locks may not survive another failure. The server_failing
            event has the cause. Do not restart the other servers until this one has recovered.

      - alert: RedleaseNoReplica
        # A replica that is "gone" from a single server may have been removed on purpose. Remove the label's
        # filter if your masters should always have one.
        expr: increase(redlease_unreplicated_total{replicas="failing"}[4m]) > 0
        # As above, this keeps a failover or a restart of under 3m silent.
        for: 7m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} holds locks that no replica confirms"
          description: >-
            The replicas are down, loading or too distant, so a failover could give a lock two holders. The
            no_replica event names the master.
