# Alerts for a discovery cluster. docs/operations.md shows how to load them. Use one `job` per cluster.
# Each alert has an `action` to take and a `page` of the manual with details.
groups:
  - name: discovery
    rules:
      # Writes

      - alert: DiscoveryNoLeader
        expr: max by (job) (discovery_raft_leader_known) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has no leader: writes fail, nothing expires, and DNS serves the last known state"
          action: Run `discovery status` and start the nodes that are down.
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
          summary: "{{ $labels.job }} will lose its quorum if one more node fails"
          action: Start or replace the members that are down. A cluster needs three nodes to tolerate one failure.
          page: docs/recovery.md#a-minority-is-lost

      - alert: DiscoveryMemberAway
        expr: min by (job, member) (discovery_raft_member_alive) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} is unreachable from at least one node"
          action: Start it. If it is running, check its log and access to its Raft port.
          page: docs/recovery.md#a-minority-is-lost

      - alert: DiscoveryNodeWithoutLeader
        expr: discovery_raft_leader_known == 0 and on (job) max by (job) (discovery_raft_leader_known) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no leader although other nodes do: it serves stale data and accepts no writes"
          action: Run `discovery status` against this node. The usual cause is its network, disk or certificate.
          page: docs/recovery.md

      - alert: DiscoveryElectionsAgainAndAgain
        expr: max by (job) (changes(discovery_raft_term[15m])) > 4
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} had {{ $value }} elections in 15 minutes; writes pause during each"
          action: Look for CPU starvation, a slow disk or packet loss.
          page: docs/operations.md#timing

      - alert: DiscoveryNodeBehind
        expr: discovery_raft_commit_index - discovery_raft_applied_index > 1000
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} committed log entries that it has not applied"
          action: Check whether the host lacks CPU or the process is paused.
          page: docs/reference/metrics.md#cluster

      # Disks

      - alert: DiscoveryDiskFull
        expr: discovery_disk_full == 1
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full: a node cannot write or vote, and an edge cannot save its state"
          action: Free space outside the data directory. The daemon resumes automatically.
          page: docs/recovery.md#the-disk-is-full

      - alert: DiscoveryDiskHangs
        expr: discovery_disk_write_waiting_seconds > 2
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "A disk write on {{ $labels.instance }} has been blocked for {{ $value }} s"
          action: Check the disk (dmesg). The node resumes when the write completes.
          page: docs/internals/storage.md#a-disk-that-hangs

      - alert: DiscoveryDiskSlow
        expr: rate(discovery_disk_sync_seconds_total[5m]) / rate(discovery_disk_syncs_total[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A disk sync on {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          action: Every write waits for a quorum of disks. Find what else uses this disk, or give the node another.
          page: docs/operations.md#sizing

      # Certificates

      - alert: DiscoveryCertificateEndsSoon
        expr: discovery_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} or its CA expires within 30 days"
          action: Run `discovery certs renew` and replace the files. No restart is needed.
          page: docs/deploy/own-ca.md#renew-a-certificate

      - alert: DiscoveryCertificateEnds
        expr: discovery_tls_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.instance }} or its CA has expired or expires within 3 days"
          action: Run `discovery certs renew` and replace the files today. After expiry, new connections are refused.
          page: docs/recovery.md#certificates-have-expired

      - alert: DiscoveryCertificateUnfit
        expr: discovery_tls_certificate_unfit == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The new certificate files of {{ $labels.instance }} are invalid; the previous ones are still in use"
          action: Check the node's log, or run `discovery certs verify`.
          page: docs/deploy/own-ca.md#renew-a-certificate

      # Tokens

      - alert: DiscoveryTokenExpiresSoon
        expr: max by (job) (discovery_tokens_expiring) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} API tokens of {{ $labels.job }} are in the last part of their lifetime"
          action: Find them with `discovery tokens list`, then run `discovery tokens rotate` or `discovery tokens extend`.
          page: docs/security.md#rotating-and-extending-tokens

      - alert: DiscoveryOldSecretInUse
        expr: max by (job) (discovery_token_old_secrets_in_use) > 0
        for: 25m
        labels: { severity: warning }
        annotations:
          summary: "Clients of {{ $labels.job }} still use the old secret of a rotated token"
          action: Run `discovery status` for its name, and give them the new secret before the overlap ends.
          page: docs/security.md#rotating-and-extending-tokens

      # Quotas

      - alert: DiscoveryQuotaNearlyFull
        expr: max by (job, resource) (discovery_quota_used / discovery_quota_limit) >= 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The cluster uses {{ $value | humanizePercentage }} of its {{ $labels.resource }} quota"
          action: Remove data that is no longer needed. At the limit, writes that need more capacity fail.
          page: docs/reference/limits.md#monitoring

      - alert: DiscoveryTokenQuotaNearlyFull
        expr: max by (job, resource) (discovery_quota_token_usage_ratio) >= 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A token uses {{ $value | humanizePercentage }} of its share of {{ $labels.resource }}"
          action: Run `discovery status` as an operator to see which token. Remove its data, or give its clients separate tokens.
          page: docs/reference/limits.md#a-tokens-share

      # Registrations

      - alert: DiscoveryManyExpired
        expr: |
          sum by (job) (increase(discovery_lease_evictions_total[5m]))
            > clamp_min(0.2 * max by (job) (discovery_registry_instances offset 5m), 10)
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} leases of {{ $labels.job }} expired within 5 minutes"
          action: Run `discovery events` to see which. Look for a failed host, network or release.
          page: docs/operations.md#timing

      - alert: DiscoveryHeldBack
        expr: max by (job) (discovery_lease_braked) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} leases of {{ $labels.job }} have expired and are held back by min_healthy"
          action: Run `discovery services`. Check whether the instances are dead before brake_timeout ends.
          page: docs/guarantees.md#9-eviction-brake

      # DNS

      - alert: DiscoveryDnsFails
        expr: |
          sum by (job, instance) (rate(discovery_dns_responses_total{rcode="SERVFAIL"}[5m]))
            / sum by (job, instance) (rate(discovery_dns_responses_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of all queries with SERVFAIL"
          action: Check whether the node has received the cluster's state and whether its upstreams respond.
          page: docs/guides/dns-forwarding.md

      - alert: DiscoveryUpstreamAway
        expr: min by (job, instance, upstream) (discovery_dns_upstream_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "DNS upstream {{ $labels.upstream }} does not respond to {{ $labels.instance }}"
          action: Check that server, or remove it from dns.forward.
          page: docs/guides/dns-forwarding.md

      - alert: DiscoveryDnsDefect
        expr: sum by (job, instance) (increase(discovery_dns_errors_total[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} had an internal error while answering a DNS query"
          action: Report a bug and include the node's log.
          page: docs/reference/log-messages.md#dns

      # Processes

      - alert: DiscoveryHostProblem
        expr: |
          max by (job, host, condition) (
            discovery_host_condition{kind="problem"} == 1
              unless on (job, instance, host) discovery_host_maintenance
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The host {{ $labels.host }} of {{ $labels.job }} has the condition {{ $labels.condition }}"
          action: Run `discovery status`, which says what does not work and names the remedy.
          page: docs/operations.md#conditions

      - alert: DiscoveryNotScraped
        # Fires for a job that had metrics within the last week and is still scraped, or if there is no such job.
        expr: |
          max by (job) (up) == 0 and on (job) count by (job) (last_over_time(discovery_build_info[7d]))
            or on () absent(discovery_build_info)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ or $labels.job `any cluster` }} can be scraped"
          action: Check that the nodes are running and that the scrape configuration lists them.
          page: docs/operations.md#alerts-and-dashboard

      - alert: DiscoveryProcessEndsAgainAndAgain
        # A restart of the supervisor resets the counter, so also watch the process start time.
        expr: |
          increase(discovery_process_starts_total[15m]) > 3
            or on (job, instance) label_replace(
              changes(process_start_time_seconds[15m]) > 3
                and on (job, instance) last_over_time(discovery_build_info[15m]),
              "process", "node", "", "")
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.process }} of {{ $labels.instance }} was started {{ $value | humanize }} times"
          action: The log says why it exited. SIGKILL often means that the host ran out of memory (dmesg).
          page: docs/reference/log-messages.md

      - alert: DiscoveryFilesRunOut
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) discovery_build_info
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its open file limit"
          action: Raise LimitNOFILE in the unit (ulimit -n), or find the client that opens too many connections.
          page: docs/reference/metrics.md

      - alert: DiscoveryBackupFails
        expr: discovery_backup_failing == 1 or discovery_backup_overdue_seconds > 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Scheduled backups on {{ $labels.instance }} are failing or overdue"
          action: Run discovery status, which names the cause and the remedy.
          page: docs/recovery.md#have-a-backup

      - alert: DiscoveryBackupCopyFails
        expr: discovery_backup_copy_failing == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The backups of {{ $labels.instance }} do not leave its host"
          action: Run discovery status, which says how backup.copy_command has ended, and where its output is.
          page: docs/recovery.md#copy-backups-off-the-host

      - alert: DiscoveryHttpFails
        expr: |
          sum by (job, instance) (rate(discovery_http_requests_total{route!="readyz", status=~"5.."}[5m]))
            / sum by (job, instance) (rate(discovery_http_requests_total{route!="readyz"}[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of all requests with 5xx"
          action: The responses name the cause. Also run `discovery status` against this node.
          page: docs/reference/metrics.md#http-and-xds

      - alert: DiscoveryVersionsMixed
        expr: count by (job) (count by (job, version) (discovery_build_info)) > 1
        for: 1d
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.job }} has run {{ $value }} versions for a day"
          action: Finish the upgrade. New features stay off until all members support them.
          page: docs/upgrade.md

      - alert: DiscoverySyncStale
        expr: discovery_sync_stale == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "No replica of the sync at {{ $labels.instance }} reaches its source"
          action: Run `discovery sync status` for the reason. The mirrored instances are removed after `--keep-stale`.
          page: docs/integrations/syncs/guide.md#stale-data

      - alert: DiscoverySyncIncomplete
        expr: >-
          discovery_sync_failing_services > 0 or discovery_sync_registry_up == 0
          or discovery_sync_export_failing_services > 0 or discovery_sync_export_up == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The sync at {{ $labels.instance }} cannot write some services"
          action: Its log names the services and the reasons.
          page: docs/integrations/syncs/guide.md#failures

  # Every node exports the same services and hosts. These rules use only the node with the newest state, so that each
  # alert fires once, continues through an election, and ignores a node that is cut off.
  - name: discovery-services
    interval: 5s
    rules:
      - record: discovery:newest_node
        expr: topk by (job) (1, discovery_raft_applied_index and on (job, instance) discovery_services)

      - record: discovery:crash_loop
        expr: |
          max by (job, namespace, service, impact) (
            discovery_service_crashes and on (job, instance) discovery:newest_node
          )

      - alert: DiscoveryServiceCrashLoop
        # It stands in for the next two alerts, which would start and end with each restart.
        expr: discovery:crash_loop
        for: 20s
        labels: { severity: '{{ if eq $labels.impact "down" }}critical{{ else }}warning{{ end }}' }
        annotations:
          summary: "The service {{ $labels.namespace }}/{{ $labels.service }} has crashed {{ $value }} times in a row"
          action: Run `discovery explain {{ $labels.namespace }}/{{ $labels.service }}`, and read the log of the instance that it names.
          page: docs/operations.md#crash-loops

      - alert: DiscoveryServiceDown
        expr: |
          max by (job, namespace, service) (
            discovery_service_state{state="down"} and on (job, instance) discovery:newest_node
          )
          unless ignoring (impact) discovery:crash_loop{impact="down"}
        for: 20s
        labels: { severity: critical }
        annotations:
          summary: "The service {{ $labels.namespace }}/{{ $labels.service }} has no ready instance"
          action: >-
            Run `discovery explain {{ $labels.namespace }}/{{ $labels.service }}`. If the service is gone for good,
            run `discovery service dismiss {{ $labels.namespace }}/{{ $labels.service }}`.
          page: docs/operations.md#services-that-are-down

      - alert: DiscoveryServiceDegraded
        expr: |
          max by (job, namespace, service) (
            sum without (status) (discovery_service_instances{status=~"not_ready|suspect|lost"})
              / sum without (status) (discovery_service_instances{status=~"ready|not_ready|suspect|lost"})
            and ignoring (state) discovery_service_state{state="degraded"}
            and on (job, instance) discovery:newest_node
          ) > 0.33
          unless ignoring (impact) discovery:crash_loop
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the instances of {{ $labels.namespace }}/{{ $labels.service }} have failed"
          action: Run `discovery explain {{ $labels.namespace }}/{{ $labels.service }}`.
          page: docs/operations.md#services-that-are-down

      - alert: DiscoveryServicesOmitted
        expr: |
          sum by (job) (
            discovery_services_omitted{state=~"down|degraded"} and on (job, instance) discovery:newest_node
          ) > 0
        for: 20s
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} more services of {{ $labels.job }} are down or degraded than the metrics can name"
          action: Run `discovery status`, and look for a common cause such as a failed network.
          page: docs/operations.md#services-that-are-down

      - alert: DiscoveryHostFailed
        # DiscoveryMemberAway covers the nodes.
        expr: |
          max by (job, host) (
            discovery_agent_failed{role="edge"} and on (job, instance) discovery:newest_node
              unless on (job, instance, host) discovery_host_maintenance
          )
        for: 20s
        labels: { severity: warning }
        annotations:
          summary: "The edge {{ $labels.host }} of {{ $labels.job }} has failed, so its containers and Consul services are out of DNS"
          action: Start the edge. If its host is gone, run `discovery members remove {{ $labels.host }}`.
          page: docs/operations.md#services-that-are-down
