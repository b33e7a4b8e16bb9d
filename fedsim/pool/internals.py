"""The private names of Ray that fedsim uses, as :mod:`fedsim.core.internals` lists those of torch.

All but ``ray.cloudpickle`` are used by the modules ``connection``, ``job`` and ``nodes``, which say why.
"""

NAMES = {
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
