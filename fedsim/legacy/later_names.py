"""The names that classes gained up to release 0.5.0, and that a user's subclass may have had before.

Both tables are closed. Any other name of a subclass overrides fedsim's, as always in Python.
"""

from __future__ import annotations

from numbers import Real

NAMES = {
    "Asynchronous": "local_steps",
    "Attack": "add_metrics",
    "Availability": "long_run_share online_share unused_settings use_class_counts _flip",
    "Backdoor": "_add_metric _check_targets",
    "Compute": "caveat device_names draw_seconds_per_step loss_durations mean_steps server_gflops server_step "
    "server_update slowness startup watts _jitter_factors _randomness _startup _startup_of",
    "Curriculum": "_sorting_gradients _sorting_passes",
    "DeviceCompute": "_timing_outputs",
    "EdgeFile": "is_numbered _cells",
    "Faults": "dropouts _randomness",
    "FedADMM": "_bits",
    "FedBuff": "K unbiased w",
    "FedCompass": "first_steps late_updates staleness_at _weight",
    "FedRep": "_phases _trained",
    "FlopCompute": "counted draw_gflops flops overhead use_flops _cost_weights _counted _mean_batch "
    "_mean_step_seconds _speeds",
    "GaussianNoise": "correlation epsilon neighbours neighbours_if",
    "HierFAVG": "_buffer_size",
    "KnownProbability": "_weights",
    "LabelledProblem": "check_data check_data_quietly data_summary distribute encoding findings given_encoding "
    "has_groups label_names labels outputs prepare_data sites test_x tested train_x training_rows val_x "
    "_absent_clients _can_augment _check _check_client_setting _checks_data _client_numbers _data_remarks _data_sha256 "
    "_data_use _describe_use _encoding _findings _given_encoding _has_groups _hashed _label_names _load_data "
    "_natural_clients _new_remarks _prints_findings _reading _sites _strata _targets _tested _tied_validation",
    "LoRA": "client_ranks ranks rule_of",
    "LocalSGD": "apply_gradient as_correction changes_examples client_loss drop_last extra_gradients has_own_loss "
    "keep_model keep_optimizer keeps_all_layers keeps_previous_model make_steps narrowed one_step optimizer "
    "planned_work prepare replaced_methods require_known_duration require_sgd require_zero schedule sent_as_statistics "
    "sent_by_class training_functions unmirrored_state untrained_payload uploads uses_copies uses_sgd wrapping "
    "write_only_state _architecture _check_optimizer_and_schedule _narrowing _optimizer_direction "
    "_private _terms",
    "LowRankSteps": "adapted_layers first_adapters head head_layers head_places head_sizes is_one_of_ranks "
    "is_transposed low_rank_adapters merged replaces_adapters resized with_factors _check_own_adapters _choose_layers "
    "_of_adapters",
    "Network": "arrived_bytes bandwidths server_in server_out _latency_ns",
    "Optimizer": "flops_per_step fused_step",
    "Overridable": "redefines unused_settings",
    "Pathological": "minimum sigma",
    "Peers": "exchange finished in_round keep_variance mix_again own_start require_fixed_graph weighting",
    "PlainStep": "unused_settings",
    "Problem": "add_metric better change_examples computed_by computing_objects convex_bound counters "
    "data_depends_on_seed data_sha256 example_losses gradient_at loaded_module metric_directions pooled_statistics "
    "read_model remarks require_example_losses run_randomness saved_tensors sharing stackable_module state_dict "
    "to_device with_layers _details_for_simulator _differs_from _evaluate_with _for_thread "
    "_gradient_parts _keeping_features _thread_use",
    "Round": "partial_work sampling",
    "Strategy": "adds_noise aggregator all_clients_participate calls_aggregator clients_compute_model has_server "
    "hint_after_run kept_units measures_statistics methods_with_replies metrics needs_local_steps no_aggregator_reason "
    "no_checkpoint_reason no_server_reason not_private own_defaults planned_workload schedule sends_other_models "
    "sends_to_peers takes_architectures updates_at_once uses_aggregator vectors_per_client weights_on_arrival "
    "works_at_edges _time_in_place_of_rounds",
    "Supervised": "allowed_targets batch_of buffers call class_weights distributed_rows draws_random_numbers "
    "gradient_of interface intervals label_smoothing loss measures metrics micro_batch module_at monitor output "
    "positive private scale_targets server_examples targets with_data _architecture_of _architectures _assistance "
    "_augment _choose_gradients _cost _derived_target _evaluates_clients _exact_y _find_backbone _forget_client "
    "_from_features _given_tests _gradient _has_default_loss _has_default_metrics _has_personal_models _in_parts "
    "_interface _keeps_all_layers _label_fit _last_examples _last_rows _limit _loss _metrics _model_metrics "
    "_module_gradients _monitored _output _prepare_examples _prepare_one_model _relabelling _server_encoding "
    "_server_rows _server_source _stated_directions _stored_batch _take_module _trains_below_adapters "
    "_wants_given_tests _with_gradients _batch _initial _split",
    "Synchronous": "aggregate_nothing default_sampling dispatch draws expected_weight job sampling "
    "selection_probability sends_model start_model steps_of_round _asked _awaited _begin_round _completed "
    "_draw_clients _end_round _needed_updates _over_selected _replies _running",
    "System": "costs durations durations_of_many edges maximum_one_by_one unused_settings _check_pace",
    "Topology": "changes",
    "TraceCompute": "use_local_rule _caveat _column",
    "_Matching": "edge_names match matches_by_position use_client_names _by_position _client_names _rows",
}
"""Methods and attributes, by the class that defines them."""

_NONE = type(None)

VALUES: dict[str, dict[str, tuple[type, ...]]] = {
    "FedCompass": dict.fromkeys(("late_updates", "staleness_at"), (str,)),
    "LabelledProblem": dict.fromkeys(("encoding", "findings", "has_groups", "sites", "tested"), ()),
    "LocalSGD": {"drop_last": (bool,), "sent_as_statistics": (tuple, list, set, frozenset, str)},
    "Supervised": {
        **dict.fromkeys(("call", "interface", "output", "server_examples"), ()),
        "intervals": (Real, list, tuple, _NONE),
        "micro_batch": (Real, _NONE),
        "monitor": (str,),
        "positive": (str, Real, _NONE),
    },
}
"""Values that classes have gained, each with the types by which a subclass can replace it."""
