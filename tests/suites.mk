# The order of the test files, and the parts of `make test-long`. The Makefile includes this file.

files = $(foreach name,$(2),$(or $(wildcard tests/$(1)/test_$(name).py),$(error tests/suites.mk: tests/$(1)/test_$(name).py does not exist)))
CPU_BOUND := tests/simulation tests/unit
# Every worker imports each file that it is given, so a suite names only the files that have tests for it.
QUICK_INTEGRATION = $(shell grep -l 'mark\.quick' tests/integration/test_*.py)
CPU_BOUND_SLOW = $(wildcard $(sort $(shell sed -n 's/::.*//p' tests/slow.txt)))
# tests/conftest.py checks this pattern.
CPU_BOUND_SYSTEM = $(shell grep -rlE --include='test_*.py' 'require_root|require_tool|mark\.system' $(CPU_BOUND))
PROCESS_FILES := $(sort $(wildcard tests/drills/test_*.py tests/integration/test_*.py))

# The tests of a file share a worker, so a slow file that starts late would run alone at the end.
SLOW_FILES := $(call files,drills,rolling_upgrade containers_secured containers) \
	$(call files,integration,tutorial ui ui_pages kubernetes proxies) \
	$(call files,drills,sync_cluster host_record service_files consul_sync agents failover) \
	$(call files,integration,cluster mtls join_command edge upgrade enroll)
ORDERED_FILES := $(SLOW_FILES) $(filter-out $(SLOW_FILES),$(PROCESS_FILES))
INTEGRATION := $(filter tests/integration/%,$(ORDERED_FILES))

# Split a part that takes more than 30 minutes on two cores. A file that no part names belongs to `drills` or `features`.
LONG_PARTS := properties fleet hosts live_hosts maintenance year faults slow_links load containers container_calls engines names overlay network_faults service_addresses projects project_hosts clustered docker_29 environments old_kernel firewalls systemd packages arm64 kubernetes kubelets helm helm_hosts consul eureka migration grpc mesh calls guides browser python oldest fresh upgrades drills features
LONG_fleet := $(call files,drills,fleet)
LONG_hosts := $(call files,drills,agents checks closed_ports dead_hosts edge_hosts partitioned_hosts restore restore_hosts survived_cuts sites drill*)
LONG_live_hosts := $(call files,drills,live_hosts)
LONG_maintenance := $(call files,drills,client_files external_url host_changes host_identity identities login rejoin rotation stranded_edges)
LONG_year := $(call files,drills,join_renewal year)
LONG_faults := $(call files,drills,clocks* disk* expiry_bound failover host_faults linearizable membership network_faults power_loss recover* watches)
LONG_slow_links := $(call files,drills,slow_links)
LONG_load := $(call files,drills,edge_load first_use mass_expiry read_storm stall transfer_ttls visibility watch_load) \
	$(call files,integration,disk_bound dns_floods dns_transfer dns_worker quotas raft*)
LONG_containers := $(call files,drills,compose_hosts containers* image) $(call files,integration,engines)
LONG_container_calls := $(call files,drills,container_calls)
LONG_engines := $(call files,drills,debian_containers debian_container_moves debian_stop_tracking)
LONG_names := $(call files,drills,debian_names)
LONG_overlay := $(call files,drills,debian_overlay debian_service_guide debian_own_names)
LONG_network_faults := $(call files,drills,debian_network_faults)
LONG_service_addresses := $(call files,drills,debian_service_addresses)
LONG_projects := $(call files,drills,debian_projects debian_project_shapes debian_shared_proxy)
LONG_project_hosts := $(call files,drills,debian_project_hosts)
LONG_clustered := $(call files,drills,debian_clustered debian_dead_servers debian_calls)
LONG_docker_29 := $(call files,drills,debian_docker_29)
LONG_environments := $(call files,drills,debian_environments)
LONG_old_kernel := $(call files,drills,old_kernel)
LONG_firewalls := $(call files,drills,debian_firewalls)
LONG_systemd = $(filter-out $(LONG_overlay) $(LONG_network_faults) $(LONG_service_addresses) $(LONG_projects) $(LONG_project_hosts) $(LONG_clustered) $(LONG_docker_29) $(LONG_environments) $(LONG_firewalls) $(LONG_names) $(LONG_engines) $(LONG_upgrades),$(call files,drills,debian_*))
LONG_packages := $(call files,drills,packages*)
LONG_arm64 := $(call files,drills,arm64)
LONG_kubernetes := $(call files,drills,kubernetes_export kubernetes_pods) $(call files,integration,kube*)
LONG_kubelets := $(call files,drills,kubelets)
LONG_helm := $(call files,drills,helm)
LONG_helm_hosts := $(call files,drills,helm_hosts)
LONG_consul := $(call files,drills,consul* patroni) $(call files,integration,consul*)
LONG_eureka := $(call files,drills,eureka_*)
LONG_grpc := $(call files,integration,grpc_clients)
LONG_mesh := $(call files,drills,mesh*)
LONG_calls := $(call files,drills,failed_calls)
LONG_guides := $(call files,drills,guides_* etcd_zookeeper_guides)
LONG_migration := $(call files,drills,migration_guide nomad)
LONG_browser := $(call files,integration,ui*)
LONG_python := $(call files,integration,package python_client*)
LONG_oldest := $(call files,drills,oldest_dependencies)
LONG_fresh := $(call files,drills,fresh_host)
LONG_upgrades := $(call files,drills,*_upgrade*)
OTHER_FILES := $(filter-out $(foreach part,$(LONG_PARTS),$(LONG_$(part))),$(PROCESS_FILES))
LONG_drills := $(filter tests/drills/%,$(OTHER_FILES))
LONG_features := $(filter tests/integration/%,$(OTHER_FILES))

# `properties` repeats the unit tests with all their examples and seeds.
# Each fleet needs a core of its own: with less, its clients miss their heartbeats, and their instances expire.
ARGUMENTS_properties = -m "not system" -n $(CPU_WORKERS) --dist worksteal $(CPU_BOUND)
ARGUMENTS_fleet = -m long -n $(FLEET_WORKERS) --maxschedchunk 1 $(LONG_fleet)
long_arguments = $(or $(ARGUMENTS_$(1)),-m long -s $(LONG_$(1)))
