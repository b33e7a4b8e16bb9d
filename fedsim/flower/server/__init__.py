"""The code of the server app.

- ``deployment`` is the event loop, with ``remote_tasks``, ``measured_devices`` and ``sample_changes``;
- ``node_pool`` sends the strategy's tasks to the nodes and checks the replies; ``backlog`` has the given-up tasks;
- ``pulls`` collects the replies without waiting for uploads; ``watched_grid`` notices stops and restarted nodes;
- ``attendance`` waits for the required sites, and ``rejections`` reports the nodes that cannot join;
- ``failures`` ends a run whose tasks all fail;
- ``site_evaluation``, ``site_best`` and ``site_summary`` record what the sites measure;
- ``restarts`` saves what a resume needs.
"""
