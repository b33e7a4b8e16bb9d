"""The keys of ``summary.json`` and ``manifest.json`` that are mainly for fedsim itself.

Reports, sweeps and resumes read them. The keys for users are in ``docs/reference/files.md``.

``summary.json`` has these where they apply:

- ``changed_rule``: the strategy has changed a number of its local rule
- ``followed_direction``: the two forms of a local step differed
- ``special_cases``: what the run has met that earlier releases computed otherwise, such as ``lowered_steps``, and on a
  GPU ``not_deterministic`` and ``not_strict``; see ``fedsim/core/special_cases.py``

``manifest.json`` has:

- ``execution``, ``pool``: where and how the main process and the workers or nodes ran, such as the GPU that was used or
  the nodes' ``step_times``
- ``continued``: the earlier budgets of a run that was resumed with a new budget
- ``read_round_limit``: whether the strategy has read ``fed.round_limit``
- ``own_code``, ``imported_code``, ``own_statements``: the hashes of the user's source files and of a notebook's
  definitions; of further files that the run has imported; of all these without comments
- ``own_paths``, ``own_values``, ``own_texts``: the paths of these files, relative to the working folder; the numbers in
  their modules after the import; a hash of 16 bits for the strings of each module
- ``strategies``: the hashes of the included strategies that the run uses
- ``earlier_hashes``: those of a notebook's definitions, as releases up to 0.9.0 computed them
- ``traces``, ``files``: the hashes and the paths of the files that settings name, such as a partition or a graph
- ``hub_commit``: the commit of a model from the Hugging Face Hub
- ``initial_privacy``: the privacy spent on the initial model
- ``flops``, ``pass_flops``, ``pass_outputs``: the FLOPs per example; the FLOPs and outputs of each kind of pass through
  the model
- ``manual_norms``: present if BatchNorm or GroupNorm is computed without autograd on a CPU. A run without it is resumed
  with autograd
- ``flushed_subnormals``: where subnormal numbers count as zero, also after a resume: ``lstm``, or ``true`` for the
  whole gradient in runs that 0.11.0 began
- ``winograd``: present if suitable convolutions use Winograd's algorithm. A run without it is resumed with torch's
  convolutions
- ``step_terms``: what local steps compute besides gradients
- ``compute_caveat``: a warning about the simulated computing times, which reports repeat
- ``method``, ``reference``, ``known_solution``: the strategy's class, whether it is one of the baselines
  ``centralized`` and ``local``, and whether the optimum is known
- ``labels_sha256``: for the user's data, a hash of all training labels and one of all test labels, which show a run
  with ``initial=`` that the split has changed
- ``examples_sha256``: if the data name their clients, a hash of the examples that is the same for all partitions
- ``settings``, ``about_settings``, ``layers_sha256``: the class and the arguments of each part; their defaults and the
  ``evidence`` in the user's objects; a hash of the module's layers
- ``attributes``: attributes of objects that ``config.yaml`` lacks, for comparisons with runs from before 0.6.0. Runs of
  0.5.0 also have ``arguments`` and ``arguments_at_default``
- ``unused``: settings that had no effect. Reports leave them out of the labels of runs
- ``implied``: for each setting, the value that a report assumes for runs made before the setting existed
- ``computed``: the names of the attributes that are computed from other settings
"""
