# The order of the test files, and the parts of `make test-long` and `make test-release`. The Makefile includes this file.

# The tests of an integration can be deleted with it, so a missing file is an error only for tests/unit/project.
files = $(foreach name,$(2),$(or $(wildcard tests/$(1)/test_$(name).py),$(if $(CHECK_FILES),$(error no file tests/$(1)/test_$(name).py))))
CPU_BOUND := tests/simulation tests/unit
# Every worker imports each file that it is given, so a suite names only the files that have tests for it.
QUICK_INTEGRATION = $(shell grep -l 'mark\.quick' tests/integration/test_*.py)
CPU_BOUND_SLOW = $(wildcard $(sort $(shell sed -n 's/::.*//p' tests/slow.txt)))
# tests/conftest.py checks this pattern.
CPU_BOUND_SYSTEM = $(shell grep -rlE --include='test_*.py' 'require_root|require_tool|mark\.system' $(CPU_BOUND))
PROCESS_FILES := $(sort $(wildcard tests/drills/test_*.py tests/integration/test_*.py))

HOSTS_FILE := $(call files,drills,compose_example)

# The tests of a file share a worker, so a slow file that starts late would run alone at the end.
SLOW_FILES := $(call files,drills,compose_example rolling_upgrade containers_secured containers dns_strangers private_projects_kernel) \
	$(call files,integration,tutorial ui ui_pages kubernetes proxies) \
	$(call files,drills,pressure_matrix sync_cluster host_record service_files consul_sync agents failover slow_links) \
	$(call files,integration,join_command dns_forward cluster release_data mtls edge supervisor upgrade enroll)
ORDERED_FILES := $(SLOW_FILES) $(filter-out $(SLOW_FILES),$(PROCESS_FILES))
INTEGRATION := $(filter tests/integration/%,$(ORDERED_FILES))

# The parts of `make test-long`, by subject. A file that no other part names belongs to `features`.
LONG_PARTS := properties fleet faults hosts maintenance containers network packages oldest kubernetes registries mesh clients features
LONG_properties := $(CPU_BOUND)
LONG_fleet := $(call files,drills,fleet)
LONG_faults := $(call files,drills,bootstrap clocks* disk* expiry_bound failover host_faults linearizable mass_expiry membership) \
	$(call files,drills,frozen_disks network_faults power_loss pressure_matrix read_storm recover* restore*) \
	$(call files,drills,stall transfer_ttls visibility watch*) \
	$(call files,integration,cluster disk_bound quotas raft*)
LONG_hosts := $(call files,drills,agents checks closed_ports dead_hosts edge_* holders host_record live_hosts open_files partitioned_hosts) \
	$(call files,drills,service_files slow_links survived_cuts) \
	$(call files,integration,checked_first edge edge_access edge_guards health_model holds)
LONG_maintenance := $(call files,drills,addresses audit_hosts client_files distrust empty_nodes external_url host_changes host_identity) \
	$(call files,drills,identities join_renewal login rejoin rotation several_networks stranded_edges year) \
	$(call files,integration,enroll host_commands join_command setup_hosts)
LONG_containers := $(call files,drills,compose_hosts container* debian_container* debian_hooks debian_names debian_stop_tracking) \
	$(call files,integration,cni engines)
LONG_network := $(call files,drills,compose_example overlay_removal debian_calls debian_clustered debian_dead_servers debian_docker_29 debian_environments) \
	$(call files,drills,debian_firewalls debian_late_listeners debian_network_faults debian_overlay* debian_own_names) \
	$(call files,drills,debian_project* debian_service_* debian_shared_proxy)
LONG_packages := $(filter-out $(LONG_containers) $(LONG_network),$(call files,drills,debian_*)) \
	$(call files,drills,arm64 first_use fresh_host image packages* rolling_upgrade) $(call files,integration,package systemd upgrade*)
LONG_oldest := $(call files,drills,old_kernel oldest_dependencies)
LONG_kubernetes := $(call files,drills,helm* kube*) $(call files,integration,helm* kube*)
LONG_registries := $(call files,drills,consul* etcd_zookeeper_guides eureka_* guides_syncs migration_guide nomad patroni sites sync_*) \
	$(call files,integration,consul* sync_*)
LONG_mesh := $(call files,drills,guides_envoy mesh*) $(call files,integration,callers edge_xds grpc_clients xds)
LONG_clients := $(call files,drills,drill* failed_calls guides_login guides_operations guides_services) \
	$(call files,integration,cli* python_* tutorial ui*)
LONG_features := $(filter-out $(foreach part,$(LONG_PARTS),$(LONG_$(part))),$(PROCESS_FILES))

# `properties` repeats the unit tests with all their examples and seeds. With the variable, those would be fixed.
LONG_COMMAND_properties = env -u TESTS_FORBID_SKIPS $(PYTEST) -q -m "not system" -n $(CPU_WORKERS) --dist worksteal
# Each fleet needs a core of its own: with less, its clients miss their heartbeats, and their instances expire.
LONG_COMMAND_fleet = $(PYTEST) -q -m long -n $(FLEET_WORKERS) --maxschedchunk 1

# The parts of `make test-release`. Together they must take at most two hours on two cores.
RELEASE_PARTS := mistakes secrets guarantees fleet projects network upgrade readme
# Some tests of a drill. A name may lack the parameters.
some = $(addprefix $(call files,drills,$(1))::,$(2))

# One ordinary mistake gives no wrong answer and loses no data: a command on the wrong host, a cloned machine, a wiped
# disk, a needless recovery or the wrong backup.
RELEASE_mistakes := $(call files,drills,debian_project_hosts lost_overlay_files overlay_removal promotion_fence recover_undo recovery_backups) $(call files,integration,promotion) \
	$(call some,host_identity,test_clone_of_an_edge_is_refused_and_reported test_clone_of_a_node_cannot_take_its_place) \
	$(call some,recovery,test_wiped_node_is_refused_until_it_is_removed_and_added_again)

# A secret reaches only those who need it, and a removed host loses its access.
RELEASE_secrets := $(call files,drills,distrust identities) $(call files,integration,edge_guards) \
	$(call some,rotation,test_rotation_under_traffic_shuts_out_a_removed_node) \
	$(call some,debian_shared_proxy,test_password_hash_reaches_only_traefik)

# Each line has the numbers of its guarantees in docs/guarantees.md.
RELEASE_guarantees := $(call files,drills,power_loss) # 1
RELEASE_guarantees += $(call files,drills,linearizable) # 2 7
RELEASE_guarantees += $(call some,visibility,test_registrations_and_removals_are_visible_in_dns_immediately) # 3
RELEASE_guarantees += $(call files,drills,expiry_bound) # 4
RELEASE_guarantees += $(call some,failover,test_leader_kills_lose_no_write_instance_or_dns_answer) # 1 5
RELEASE_guarantees += $(call some,failover,test_dns_keeps_answering_when_the_node_process_is_killed) # 6
RELEASE_guarantees += $(call some,agents,test_quorum_outage_removes_nothing) # 5 6
RELEASE_guarantees += $(call some,slow_links,test_write_that_an_edge_gave_up_does_not_arrive_after_the_cut) # 7
RELEASE_guarantees += $(call files,integration,bad_requests) # 8
RELEASE_guarantees += $(call files,integration,health_model) # 9
RELEASE_guarantees += $(call files,integration,dns_floods) # 10
RELEASE_guarantees += $(call files,drills,bootstrap) # 11
RELEASE_guarantees += $(call some,slow_links,test_lock_holders_behind_slow_links_overlap_no_successor[0]) # 13
RELEASE_guarantees += $(call some,slow_links,test_lagging_host_acts_like_one_without_a_leader) # 15
RELEASE_guarantees += $(call files,drills,closed_ports) $(call some,dead_hosts,test_calls_avoid_dead_hosts_until_they_return) # 16
RELEASE_fleet := $(call some,fleet,$(patsubst %,test_hosts_agree_with_the_model_for_many_seeds[%],1 2 3)) # 12 13 14 15

RELEASE_projects := $(call files,drills,debian_projects) \
	$(call some,debian_dead_servers,test_killed_server_fails_calls_for_at_most_two_seconds test_names_outlast_the_daemon_of_the_first_host)

RELEASE_network := \
	$(call some,debian_overlay,test_example_of_the_guide test_who_reaches_what) \
	$(call some,debian_overlay,test_only_the_overlay_has_the_capability_and_the_engine_and_it_sees_no_token_file) \
	$(call some,debian_overlay,test_cached_answer_reaches_no_heir_while_a_unit_is_stopped) \
	$(call some,debian_overlay,test_host_leaves_and_returns_and_keeps_its_block_through_a_restore) \
	$(call some,debian_overlay,test_removed_member_loses_access_until_it_joins_again) \
	$(call some,debian_service_addresses,test_overlapping_deployment_on_docker_fails_no_new_connection) \
	$(call some,debian_service_addresses,test_frozen_replica_gets_no_new_calls_and_keeps_its_connections) \
	$(call some,debian_service_addresses,test_standby_gets_calls_only_while_the_primary_is_gone) \
	$(call some,debian_network_faults,test_fault_during_churn_reaches_no_stranger_and_opens_no_port) \
	$(call some,container_calls,TestWithOverlay::test_reboot_that_swaps_addresses_misdirects_no_call) \
	$(call some,container_calls,TestWithOverlay::test_swap_of_addresses_during_a_cut_misdirects_no_call)

RELEASE_upgrade := $(call files,drills,rolling_upgrade debian_overlay_upgrade)

RELEASE_readme := $(call some,fresh_host,test_make_run_serves_the_example_of_the_readme[debian-13] test_make_test_passes[debian-13])
