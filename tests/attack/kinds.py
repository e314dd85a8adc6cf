"""The kinds of attack that `make attack` plays, and the tests that play each. As a program: pytest's arguments."""

from pathlib import Path

BOARD = "stolen board"
POD = "pod"
USER = "user"
STRANGER = "stranger"
LAB = {
    "as_applicant": "joining",
    "as_board": BOARD,
    "as_device_user": POD,
    "as_pod": POD,
    "as_stranger": STRANGER,
    "as_user": USER,
}
"""Modules that attack a whole lab, and as whom; the other tests attack a cluster of one machine, or a part."""
ESCALATION = "apiserver/test_privilege_escalation.py::test_"
BAD_POD = "node/test_bad_pods.py::test_"
KINDS = (
    (
        BOARD,
        "reports what is not its own",
        "attack/as_board.py::test_makes_a_mirror_pod_that_wants_a_secret",
        "hub/test_stolen_board.py",
    ),
    (
        USER,
        "shows a certificate of the API to the broker",
        "attack/as_user.py::test_speaks_to_the_broker_with_an_approved_certificate",
        "contract/test_transport.py::test_a_node_cannot_take_another_ones_session_by_its_client_id",
    ),
    (BOARD, "has the name of a user", "attack/as_board.py::test_has_the_rights_of_a_user_of_its_name"),
    (
        BOARD,
        "comes back after its removal",
        "attack/as_board.py::test_stays_after_its_node_was_deleted",
        "e2e/test_removed_board.py",
        "app/test_revocations.py",
    ),
    (
        BOARD,
        "sends malformed messages",
        "attack/as_board.py::test_sends_what_no_decoder_expects",
        "hub/test_uplink.py::test_whatever_a_bad_board_says_others_go_on_and_nothing_is_tried_for_ever",
    ),
    (
        POD,
        "sends what expands",
        "attack/as_pod.py::test_sends_yaml_that_grows",
        "fuzz/test_found.py::test_an_object_does_not_grow_beyond_a_limit_by_small_patches",
    ),
    (
        POD,
        "swaps a folder for a symlink",
        "attack/as_pod.py::test_gets_the_boards_disk_by_a_symlink",
        "lib/test_beneath.py::test_swapped_meanwhile",
    ),
    (POD, "has the agent open a named pipe", "attack/as_pod.py::test_stops_the_agent_with_a_pipe"),
    (
        USER,
        "redirects the cluster's own ports",
        "attack/as_user.py::test_takes_the_clusters_ports_with_services",
        "e2e/test_cluster_ports.py",
    ),
    (
        USER,
        "has the server dial its own loopback",
        "attack/as_user.py::test_reaches_the_masters_loopback",
        "apiserver/test_proxy.py::test_what_listens_on_the_servers_own_loopback_is_not_for_users",
        "apiserver/test_proxy.py::test_the_address_of_a_pod_that_has_ended_is_not_dialled",
        "apiserver/test_aggregated_requests.py::test_dots_lead_to_no_other_namespace_than_was_authorized",
    ),
    (
        USER,
        "aggregates roles",
        "attack/as_user.py::test_aggregates_all_roles_into_one_it_may_edit",
        f"{ESCALATION}a_role_that_gathers_others_is_for_who_may_do_everything",
    ),
    (
        USER,
        "binds a role that does not exist yet",
        "attack/as_user.py::test_binds_a_missing_role_as_a_namespaces_admin",
        f"{ESCALATION}a_role_that_is_not_there_yet_cannot_be_bound",
    ),
    (
        USER,
        "chooses its groups and verbs",
        f"{ESCALATION}a_bootstrap_token_brings_bootstrappers_groups_only",
        f"{ESCALATION}who_may_only_read_gets_no_shell_by_a_websocket",
    ),
    (
        STRANGER,
        "holds uploads and connections",
        "attack/as_stranger.py::test_begins_two_hundred_uploads",
        "attack/as_stranger.py::test_holds_thousands_of_connections",
        "apiserver/test_connections.py",
        "app/test_crowded_ports.py",
        "ingress/test_serving.py::test_a_stranger_does_not_take_all_connections",
        "ingress/test_serving.py::test_a_stranger_does_not_take_all_sockets_by_http2",
    ),
    (
        STRANGER,
        "wipes or evades the audit log",
        "apiserver/test_audit.py::test_strangers_do_not_turn_the_log_over",
        "apiserver/test_audit.py::test_no_body_keeps_a_request_out_of_the_log",
    ),
    (STRANGER, "sends faster than a node reads", "network/test_floods.py"),
    (
        STRANGER,
        "answers in a registry's or broker's place",
        "runtime/test_false_registry.py",
        "transport/test_false_broker.py",
    ),
    (
        STRANGER,
        "sends what the server keeps",
        "transport/test_coap.py::test_numbers_that_the_library_would_keep_for_ever_are_not_decoded",
        "transport/test_coap.py::test_a_false_servers_answers_pass_the_same_decoder",
        "app/test_broker_log.py",
        "apiserver/test_connection_garbage.py",
    ),
    (
        USER,
        "asks for huge numbers",
        "attack/as_user.py::test_asks_for_two_thousand_million_pods",
        "controllers/test_large_numbers.py",
    ),
    (
        USER,
        "writes little that multiplies",
        "api/test_selector_size.py",
        "apiserver/test_links.py",
        f"{ESCALATION}a_small_role_is_not_multiplied_out_without_end",
    ),
    (
        USER,
        "stops a loop that serves all",
        "node/test_logs.py::test_the_end_of_a_log_costs_the_same_however_long_it_is",
        "ingress/test_controller.py::test_a_bad_ingress_and_a_key_with_a_pass_phrase_stop_nobody_else",
    ),
    (
        USER,
        "reads pods' files with an account on the board",
        "e2e/test_machine.py::test_other_users_of_a_machine_enter_no_folder_with_secrets",
        "node/test_claims.py::test_a_folder_of_volumes_is_closed_to_other_accounts",
    ),
    (
        BOARD,
        "spoils its Node and pods, so that they stay",
        "apiserver/test_node.py::test_its_status_is_no_way_around_validation",
        "apiserver/test_node.py::test_it_fills_no_object_with_managed_fields",
        "apiserver/test_node.py::test_who_writes_without_pause_does_not_outrun_a_deletion",
        "controllers/test_lost_nodes.py::test_a_pod_too_full_for_another_condition_goes_with_its_node",
    ),
    (
        BOARD,
        "redirects who reads its logs or opens its pods",
        "apiserver/test_node_logs.py",
        "apiserver/test_proxy.py::test_a_backend_sends_nobody_elsewhere_with_their_credentials",
    ),
    (
        BOARD,
        "creates by the right to change",
        "apiserver/test_node.py::test_a_request_under_way_does_not_make_its_deleted_node_again",
        "apiserver/test_node.py::test_nor_does_anybody_else_create_by_the_right_to_change",
    ),
    (BOARD, "keeps watching when its rights are gone", "apiserver/test_reauthorization.py"),
    (
        BOARD,
        "has all boards hear of it without end",
        "apiserver/test_node.py::test_it_wears_out_neither_cards_nor_links_of_other_boards",
    ),
    (
        BOARD,
        "misleads the administrator's tools",
        "cli/test_board_claims.py",
        "board/test_checks.py::test_a_board_offers_no_command_to_paste",
    ),
    (BOARD, "sends MQTT packets that no agent sends", "contract/test_board_packets.py"),
    (
        BOARD,
        "has its way before admission refuses",
        "apiserver/test_node.py::test_errors_of_patches_tell_nothing_of_others_objects",
        "apiserver/test_node.py::test_it_spends_no_disruption_budget_of_others",
    ),
    (
        BOARD,
        "gets tokens for anything and for ever",
        "apiserver/test_node.py::test_tokens_only_as_its_pods_mount_them",
    ),
    (
        BOARD,
        "misleads controllers and monitoring",
        "apiserver/test_node.py::test_a_pods_status_is_no_way_to_what_controllers_act_on",
        "apiserver/test_node.py::test_no_pod_becomes_a_mirror_pod",
        "apiserver/test_node.py::test_it_undoes_nothing_that_the_cluster_decides",
        "apiserver/test_kubelet_pages.py::test_pods_and_summary_are_the_nodes_own",
        "controllers/test_endpoints.py::test_an_address_that_no_slice_may_have_is_left_out",
    ),
    (BOARD, "has old Secrets on its card", "e2e/test_stolen_card.py"),
    (
        POD,
        "uses another namespace's private image",
        "node/test_pulled_images.py::test_a_private_image_is_for_those_who_can_pull_it",
    ),
    (
        STRANGER,
        "forges a pod's address",
        "contract/test_forged_sources.py",
        "contract/test_overlay.py::test_only_nodes_send_by_vxlan",
    ),
    (
        STRANGER,
        "forges forwarding headers",
        "ingress/test_serving.py::test_a_client_cannot_say_where_it_comes_from",
    ),
    (
        STRANGER,
        "spells a restricted path otherwise",
        "ingress/test_serving.py::test_a_restricted_path_has_no_other_spelling_and_a_loop_ends",
        "ingress/test_serving.py::test_no_header_leads_past_the_rules",
    ),
    (
        USER,
        "has the ingress call others' pods",
        "ingress/test_controller.py::test_an_external_name_leads_to_no_pod_and_no_service",
        "ingress/test_controller.py::test_an_external_name_waits_for_no_node_to_come_and_holds_up_no_other",
    ),
    (USER, "sends a body that multiplies when it is read", "apiserver/test_body_limits.py"),
    (
        USER,
        "has large fields tried on all pods, nodes or rules",
        "apiserver/test_size_limits.py",
        "scheduler/test_preemption.py::test_terms_are_not_tried_on_all_pods_for_every_victim_of_every_node",
    ),
    (
        USER,
        "drains a pool of addresses",
        "controllers/test_cloud.py::test_a_service_without_its_finalizer_gives_its_address_back",
    ),
    (
        USER,
        "fills memory and streams by port-forward",
        "apiserver/streams/test_bad_clients.py",
        "transport/test_streams.py::test_one_namespace_does_not_get_all_streams_of_a_node",
    ),
    (
        USER,
        "annotates itself a volume",
        "controllers/test_volumes.py::test_a_claim_does_not_choose_its_provisioner",
        "controllers/test_volumes.py::test_a_claim_does_not_get_past_the_quota_of_a_class",
    ),
    (USER, "fills or reboots boards", "edge/test_bad_users.py"),
    (POD, "has the node mount its own /proc", "node/test_network_volumes.py"),
    (
        BOARD,
        "fills the store",
        "apiserver/test_node.py::test_it_makes_mirror_pods_only",
        "apiserver/test_node.py::test_certificates_for_its_own_name",
    ),
    (POD, "configures the runtime by its image", "attack/as_pod.py::test_brings_an_image_that_asks_for_more"),
    (
        POD,
        "names the node's files in its image",
        "runtime/test_pull.py::test_a_digest_in_a_manifest_names_no_file_of_the_node",
        "runtime/test_podman.py::test_device_files_of_an_image_open_nothing",
    ),
    (
        POD,
        "keeps the agent parsing",
        "proxy/dns/test_message.py::test_a_query_is_little_work_whatever_it_holds",
        "proxy/dns/test_zone.py::test_a_question_does_not_multiply_endpoints_by_endpoints_or_ports",
        "node/test_env.py::test_references_that_never_end_are_read_once",
    ),
    (POD, "has podman read its /etc/passwd", "runtime/test_bad_users.py"),
    (
        POD,
        "leaves its NetworkPolicy by a forced deletion",
        "proxy/test_network_policies.py::TestNodePolicies::test_a_pod_that_is_deleted_by_force_stays_isolated_while_it_runs",
    ),
    (USER, "answers pods' DNS with an account on the board", "proxy/dns/test_port.py"),
    (POD, "hides its files, its processes or /proc", "runtime/test_hiding.py"),
    (
        POD,
        "has the node mount the NAS",
        "apiserver/test_podsecurity.py::test_a_namespace_says_what_nodes_mount_for_its_pods",
    ),
    (
        POD,
        "takes all of its board's DNS",
        "proxy/dns/test_server.py::test_one_client_does_not_take_all_connections",
        "proxy/dns/test_server.py::test_one_client_does_not_take_all_turns_at_upstream_servers",
    ),
    (
        POD,
        "fills the agent's memory",
        f"{BAD_POD}volumes_do_not_multiply_what_is_small",
        f"{BAD_POD}names_count_towards_an_environments_size",
        f"{BAD_POD}a_volume_that_cannot_be_written_leaves_no_copies",
        f"{BAD_POD}a_probe_that_is_not_read_is_not_kept",
    ),
    (POD, "answers a hook without end", f"{BAD_POD}a_hook_is_not_told_to_continue_for_ever"),
    (POD, "outlasts eviction and deletion", f"{BAD_POD}a_grace_period_of_years_protects_from_nothing"),
    (
        POD,
        "keeps others from their images",
        f"{BAD_POD}a_registry_that_never_ends_holds_up_its_own_namespace_only",
        "node/test_imported_images.py::test_import_and_private_pull_of_the_same_content_keep_their_own_access_rules",
    ),
    (
        POD,
        "cuts its board off by a huge status",
        f"{BAD_POD}what_an_image_has_the_runtime_say_is_reported_in_short",
        "contract/test_transport.py::test_a_message_that_is_too_large_costs_no_connection",
    ),
    (POD, "opens a device that is not its own", "attack/as_device_user.py"),
    (
        "joining",
        "joins without the right to",
        "attack/as_applicant.py",
        "app/test_joining.py",
        "app/test_enroll.py",
    ),
)
"""Role, attack, and tests or files below tests/."""

if __name__ == "__main__":
    others = sorted(test for kind in KINDS for test in kind[2:] if not test.startswith("attack/"))
    for test in (*(f"attack/{module}.py" for module in LAB), *others):
        print(Path("tests", test))
