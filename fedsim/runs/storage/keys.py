"""The keys of ``summary.json`` and ``manifest.json`` that few users need.

Reports, sweeps and resumes read them. The main keys are in ``docs/reference/files.md``.

``summary.json`` has these where they apply:

- ``better``: whether larger or smaller values are better, for each metric whose direction the problem or the metric
  states
- ``bypassed``: warnings about values that compression or an attack did not reach
- ``findings``: the problems that fedsim's check has found in the data
- ``fold``, ``folds``: the run's cross-validation fold, and the number of folds
- ``hint``: advice on what to change, if the method is known to do poorly with the run's settings
- ``of_evaluate_fn``: the names of the metrics that ``problem.evaluate_fn`` has returned
- ``releases``: with client-level privacy, the number of noisy outputs and their noise level. A run that starts from
  this run's model counts them in its own epsilon
- ``sites``: for each site of a deployment, its ``updates``, ``absences`` and ``absent_seconds``, the findings in its
  data, and whether it has ``evaluated`` the final model
- ``sites_of_best``: the sites of a deployment that have evaluated the best model
- ``test_groups``: the number of groups, such as patients, in the test set
- ``special_cases``: what the run has met, such as ``not_deterministic`` on a GPU; see
  ``fedsim/core/records/special_cases.py``

``manifest.json`` has:

- ``execution``, ``pool``: where and how the main process and the workers or nodes ran, such as the GPU that was used or
  the nodes' ``step_times``. ``product_library`` is ``onednn`` if large matrix products may use that library.
  The environment variable ``OPENBLAS_CORETYPE`` is not recorded, although it can change the last bits
  of methods that use NumPy's linear algebra, such as DADAO
- ``node_data``: a deployment's ``deployment.node_data``, loader and ``--app``, with a signature
- ``continued``: the earlier budgets of a run that was resumed with a new budget
- ``changed_on_resume``, ``begun_by``: what was allowed to change at a resume; the release that began such a run
- ``read_round_limit``: whether the strategy has read ``fed.round_limit``
- ``own_code``, ``imported_code``, ``own_statements``: the hashes of the user's source files and of a notebook's
  definitions; of further files that the run has imported; of all these without comments
- ``own_paths``, ``own_values``, ``own_texts``: the paths of these files, relative to the working folder; the numbers in
  their modules and in definitions; a hash of 16 bits for each string. ``~`` stands for a value that does not count
- ``own_flags``: which of these values were arguments of the call of fedsim, such as ``args.jobs``
- ``scripts``: which of these files has started the run
- ``strategies``: the hashes of the included strategies that the run uses
- ``traces``, ``files``: the hashes and the paths of the files that settings name, such as a partition or a graph
- ``hub_commit``: the commit of a model from the Hugging Face Hub
- ``initial_privacy``: the privacy spent on the initial model
- ``flops``, ``pass_flops``, ``pass_outputs``: the FLOPs per example; the FLOPs and outputs of each kind of pass through
  the model
- ``step_terms``: what local steps compute besides gradients
- ``compute_caveat``: a warning about the simulated computing times, which reports repeat
- ``method``, ``reference``, ``known_solution``: the strategy's class, whether it is one of the baselines
  ``centralized`` and ``local``, and whether the optimum is known
- ``labels_sha256``: for the user's data, a hash of all training labels and one of all test labels, which show a run
  with ``initial=`` that the split has changed
- ``plain_data_sha256``: for data that were fitted on public test examples, their hash in a run without privacy
- ``examples_sha256``: if the data name their clients, a hash of the examples that is the same for all partitions
- ``settings``, ``about_settings``, ``layers_sha256``: the class and the arguments of each part; their defaults and the
  ``evidence`` in the user's objects; a hash of the module's layers
- ``unused``: settings that had no effect. Reports leave them out of the labels of runs
"""
