"""The private names of torch and Ray that fedsim uses, by the module or class that has them.

They are used in place, because many are attributes in inner loops. A test fails if a library lacks one of them, or if
the source uses one that is not listed. After an upgrade, search the source for the name that it reports.
"""

OF_TORCH = {
    "torch": "_foreach_copy_ _fused_adamw_ _jit_internal _tensor _pack_padded_sequence",
    "torch._C": "_ExcludeDispatchKeyGuard _IncludeDispatchKeyGuard DispatchKeySet _parse_dispatch_key "
    "_jit_get_all_schemas _len_torch_dispatch_stack _len_torch_function_stack _VariableFunctions _nn _fft _linalg "
    "_special _are_functorch_transforms_active _has_storage",
    "torch._C._autograd": "_profiler_enabled _top_saved_tensors_default_hooks",
    "torch._inductor.config": "deterministic",
    "torch.Tensor": "_version _backward_hooks _post_accumulate_grad_hooks",
    "torch.autograd.grad_mode": "_unsafe_preserve_version_counter",
    "torch.nn.Module": "_parameters _buffers _modules _forward_hooks _forward_pre_hooks _backward_hooks "
    "_backward_pre_hooks _call_impl _wrapped_call_impl _compiled_call_impl _non_persistent_buffers_set",
    "torch.nn.Conv2d": "_conv_forward _reversed_padding_repeated_twice",
    "torch.nn.modules.batchnorm": "_BatchNorm _NormBase",
    "torch.nn.modules.dropout": "_DropoutNd",
    "torch.nn.modules.module": "_global_forward_hooks _global_forward_pre_hooks _global_backward_hooks "
    "_global_backward_pre_hooks _global_forward_hooks_with_kwargs _global_forward_hooks_always_called "
    "_global_is_full_backward_hook",
    "torch.ops.aten": "_trilinear _grouped_mm",
    "torch.utils": "_contextlib",
    "torch.utils._python_dispatch": "TorchDispatchMode",
    "torch.utils._python_dispatch.TorchDispatchMode": "_should_skip_dynamo",
    "torch.utils._pytree": "register_pytree_node tree_iter tree_leaves tree_map tree_map_only",
}

OF_RAY = {
    "ray._private.gcs_utils": "create_gcs_channel",
    "ray._private.node": "Node",
    "ray._private.ray_constants": (
        "DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES DEFAULT_OBJECT_STORE_MEMORY_PROPORTION ENABLE_RAY_CLUSTER "
        "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
    ),
    "ray._private.services": "canonicalize_bootstrap_address find_gcs_addresses",
    "ray._private.utils": "set_sigterm_handler",
    "ray._private.worker": "global_worker print_to_stdstream",
    "ray._raylet": "AuthenticationMode AuthenticationTokenLoader Config get_authentication_mode",
    "ray.cloudpickle": "CloudPickler list_registry_pickle_by_value register_pickle_by_value unregister_pickle_by_value",
    "ray.core.generated.common_pb2": "NodeDeathInfo",
    "ray.core.generated.gcs_service_pb2": "GetAllNodeInfoRequest",
    "ray.core.generated.gcs_service_pb2_grpc": "NodeInfoGcsServiceStub",
    "ray.job_config.JobConfig": "_runtime_env_has_working_dir",
    "ray._private.node.Node": "is_head start_api_server",
}

WHILE_RUNNING = {
    "ray._private.node": "_webui_url",
    "ray._private.runtime_env.constants": "RAY_JOB_CONFIG_JSON_ENV_VAR",
    "ray._private.runtime_env.working_dir": "working_dir_files",
    "ray._private.worker": "_temp_dir gcs_error_subscriber gcs_log_subscriber listener_thread logger_thread",
}
"""Arguments, and attributes that only a running Ray has, by the module whose code names them."""
