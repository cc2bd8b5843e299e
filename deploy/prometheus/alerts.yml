# Alerts for the nodes of a cluster; docs/operations.md says how to load them and what each metric means.
# `job` tells clusters apart. What an alert asks for stands in its `action`, the page with more in `page`.
groups:
  - name: discovery
    rules:
      # Writes

      - alert: DiscoveryNoLeader
        expr: max by (job) (discovery_raft_leader_known) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has no leader: no writes, and nothing expires; DNS answers what it last knew"
          action: discovery status names the nodes to look after; start those that are down.
          page: docs/recovery.md

      - alert: DiscoveryNextLossStopsWrites
        expr: |
          max by (job) (
            sum by (job, instance) (discovery_raft_member_alive)
              - floor(count by (job, instance) (discovery_raft_member_alive) / 2)
          ) == 1
          and on (job) max by (job) (count by (job, instance) (discovery_raft_member_alive)) > 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has just a majority left: without one more node there are no writes"
          action: Start the members that are down, or replace them; two nodes outlive no loss at all, three do.
          page: docs/recovery.md#a-minority-is-lost

      - alert: DiscoveryMemberAway
        expr: min by (job, member) (discovery_raft_member_alive) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.job }} is not in touch with all others"
          action: Start it; if it runs, look at its log and at the network of the Raft port.
          page: docs/recovery.md#a-minority-is-lost

      - alert: DiscoveryNodeWithoutLeader
        expr: discovery_raft_leader_known == 0 and on (job) max by (job) (discovery_raft_leader_known) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} knows no leader while others do: its answers grow old, it takes no writes"
          action: discovery status at this node says why; often its network, disk or certificate.
          page: docs/recovery.md

      - alert: DiscoveryElectionsAgainAndAgain
        expr: max by (job) (changes(discovery_raft_term[15m])) > 4
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} elected {{ $value }} times within 15 minutes; each costs some 0.2 s of writes"
          action: Look for a host without CPU, a slow disk, or a network that loses packets.
          page: docs/operations.md#times

      - alert: DiscoveryNodeBehind
        expr: discovery_raft_commit_index - discovery_raft_applied_index > 1000
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind what it knows committed"
          action: This host lacks CPU, or its process stands still.
          page: docs/operations.md#metrics

      # Disks

      - alert: DiscoveryDiskFull
        expr: discovery_disk_full == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no room on its disk: it takes no writes and does not vote"
          action: Make room, but not in the data directory; the node goes on by itself.
          page: docs/recovery.md#the-disk-is-full

      - alert: DiscoveryDiskHangs
        expr: discovery_disk_write_waiting_seconds > 2
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} has not taken a write for {{ $value }} s"
          action: Look at the disk (dmesg); the node goes on when it answers.
          page: docs/internals/storage.md#a-disk-that-hangs

      - alert: DiscoveryDiskSlow
        expr: rate(discovery_disk_sync_seconds_total[5m]) / rate(discovery_disk_syncs_total[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A write to the disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          action: Every write waits for a majority of disks. Find out who else uses this one, or give the node another.
          page: docs/operations.md#size

      # Certificates

      - alert: DiscoveryCertificateEndsSoon
        expr: discovery_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or its authority, ends within 30 days"
          action: discovery certs renew, and put the files in the place of the old ones; no restart is needed.
          page: docs/security.md#making-certificates

      - alert: DiscoveryCertificateEnds
        expr: discovery_tls_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or its authority, has ended or does within 3 days"
          action: As above, today. Nodes refuse each other's new connections when it has ended.
          page: docs/recovery.md#certificates-have-expired

      - alert: DiscoveryCertificateUnfit
        expr: discovery_tls_certificate_unfit == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "New certificate files of {{ $labels.instance }} do not fit; the old ones stay in use"
          action: Its log and `discovery certs verify` say what is wrong with them.
          page: docs/security.md#making-certificates

      # Quotas

      - alert: DiscoveryQuotaNearlyFull
        expr: max by (job, resource) (discovery_quota_used / discovery_quota_limit) >= 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The cluster uses {{ $value | humanizePercentage }} of its {{ $labels.resource }} quota"
          action: Remove data that is no longer needed. At the limit, writes that need more capacity fail.
          page: docs/reference/quotas.md#monitoring

      - alert: DiscoveryTokenQuotaNearlyFull
        expr: max by (job, resource) (discovery_quota_token_usage_ratio) >= 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A token uses {{ $value | humanizePercentage }} of its share of {{ $labels.resource }}"
          action: Run `discovery status` as an operator to see which token. Remove its data, or give its clients separate tokens.
          page: docs/reference/quotas.md#monitoring

      # Registrations

      - alert: DiscoveryManyExpired
        expr: |
          sum by (job) (increase(discovery_lease_evictions_total[5m]))
            > clamp_min(0.2 * max by (job) (discovery_registry_instances offset 5m), 10)
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} leases of {{ $labels.job }} expired within 5 minutes"
          action: discovery events says which; a host, a network or a release that went wrong.
          page: docs/operations.md#times

      - alert: DiscoveryHeldBack
        expr: max by (job) (discovery_lease_braked) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} leases of {{ $labels.job }} have expired and are held back by min_healthy"
          action: discovery services says whose. See whether they are dead, before brake_timeout ends.
          page: docs/reference/api.md

      # DNS

      - alert: DiscoveryDnsFails
        expr: |
          sum by (job, instance) (rate(discovery_dns_responses_total{rcode="SERVFAIL"}[5m]))
            / sum by (job, instance) (rate(discovery_dns_responses_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of all questions with SERVFAIL"
          action: It has no state yet, or the servers for names outside the zone do not answer.
          page: docs/guides/dns-forwarding.md

      - alert: DiscoveryUpstreamAway
        expr: min by (job, instance, upstream) (discovery_dns_upstream_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.upstream }}, which {{ $labels.instance }} asks for names outside the zone, is silent"
          action: Look at that server, or take it out of dns.forward.
          page: docs/guides/dns-forwarding.md

      - alert: DiscoveryDnsDefect
        expr: sum by (job, instance) (increase(discovery_dns_errors_total[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} met a defect of ours in a question"
          action: Report it with the lines of its log.
          page: docs/operations.md#dns

      # Processes

      - alert: DiscoveryNotScraped
        # A cluster that told something within a week and is still asked; or there is none at all.
        expr: |
          max by (job) (up) == 0 and on (job) count by (job) (last_over_time(discovery_build_info[7d]))
            or on () absent(discovery_build_info)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ or $labels.job `any cluster` }} tells its metrics"
          action: Are the nodes up, and does the scrape configuration name them?
          page: docs/operations.md#alerts-and-a-dashboard

      - alert: DiscoveryProcessEndsAgainAndAgain
        # When the supervisor ends too, its counter begins anew each time.
        expr: |
          increase(discovery_process_starts_total[15m]) > 3
            or on (job, instance) label_replace(
              changes(process_start_time_seconds[15m]) > 3
                and on (job, instance) last_over_time(discovery_build_info[15m]),
              "process", "node", "", "")
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.process }} of {{ $labels.instance }} was started {{ $value | humanize }} times"
          action: Its log says what ended it; SIGKILL is often a want of memory (dmesg).
          page: docs/operations.md#starting-ending-restarting

      - alert: DiscoveryFilesRunOut
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) discovery_build_info
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of the files that it may open"
          action: Raise LimitNOFILE of the unit (ulimit -n), or find the client with so many connections.
          page: docs/operations.md#metrics

      - alert: DiscoveryBackupFails
        expr: discovery_backup_failing == 1 or discovery_backup_overdue_seconds > 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Scheduled backups on {{ $labels.instance }} are failing or overdue"
          action: Check the node's log, its quorum, and the free space and permissions of its backup directory.
          page: docs/recovery.md#have-a-backup

      - alert: DiscoveryHttpFails
        expr: |
          sum by (job, instance) (rate(discovery_http_requests_total{route!="readyz", status=~"5.."}[5m]))
            / sum by (job, instance) (rate(discovery_http_requests_total{route!="readyz"}[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of all requests with 5xx"
          action: The answers name the cause; discovery status at this node as well.
          page: docs/operations.md#metrics

      - alert: DiscoveryVersionsMixed
        expr: count by (job) (count by (job, version) (discovery_build_info)) > 1
        for: 1d
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.job }} has run {{ $value }} versions for a day"
          action: Go on with the upgrade; what only the newest understands waits for it.
          page: docs/upgrade.md
