"""Flower's private names that concern users' apps: packing them and simulating them.

Other modules get these objects from :mod:`fedsim.flower.internals`, and only when they use them: ``as_strategy``
imports the modules of simulated apps, but needs none of these names on a real grid.
"""

APP_NAMES = {
    "Run": "flwr.supercore.run:Run",
    "APP_FILES": "flwr.common.constant:FAB_INCLUDE_PATTERNS",
    "NO_APP_FILES": "flwr.common.constant:FAB_EXCLUDE_PATTERNS",
    "recorddict_compat": "flwr.compat.common.recorddict_compat",
    "fit_clients": "flwr.server.server:fit_clients",
    "evaluate_clients": "flwr.server.server:evaluate_clients",
    # The following names are replaced while an app is simulated.
    "sleep_for_nodes": "flwr.serverapp.strategy.strategy_utils:sleep",
    "poll_for_replies": "flwr.serverapp.strategy.strategy_utils:send_and_receive",
    "run_fl": "flwr.server.compat.app:run_fl",
    "update_client_manager": "flwr.server.compat.app_utils:_update_client_manager",
    "own_task_id": "flwr.supercore.task_identity:TaskIdentity._task_id",
    "own_run_id": "flwr.supercore.task_identity:TaskIdentity._run_id",
    "own_node_id": "flwr.supercore.task_identity:TaskIdentity._node_id",
    # An app creates its strategy and its manager of clients itself, and Flower has no hook for new models or for waits.
    "members_of_strategy": "flwr.serverapp.strategy:Strategy.__getattribute__",
    "members_of_older_strategy": "flwr.server.strategy:Strategy.__getattribute__",
    "manager_waits": "flwr.server:SimpleClientManager.wait_for",
    # Only this hook sees which module imports `time`. The finders of `sys.meta_path` are not asked for loaded modules.
    "import_statement": "builtins:__import__",
}
