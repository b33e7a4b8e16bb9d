"""The table of released names: where each was in a release, and where it went. All paths are below ``fedsim``.

To move something that is released, add one row to the last release, and leave the other rows and ``conf/`` as they are:

- ``("old.module", "new.module")`` for a whole module. Both paths then give the same module object.
- ``("old.module", "new.module", "Name other")`` for some names; ``*`` stands for all public names of the new module.

Configurations and checkpoints have the *stored name* of a class or function: its oldest path since commit f901ad3 in
the rows without ``*``. So a move changes no stored file and no hash.
"""

from __future__ import annotations

import sys
from typing import Any, NamedTuple

_CHECKS = "number optional_number optional_seconds whole optional_whole"
_BY_SIZE, _BY_LABEL = "Linear Square Exponential", "Distribution InnerDirichlet"

_FIRST = (
    # `Old=New` if the name has changed, too
    ("", "aggregation", "expected_seconds=expected_task_seconds"),
    ("", "core.checks", "flag=check_bool one_of=check_choice"),
    ("", "retired.functions", f"{_CHECKS} idle_with_data"),
    ("", "retired.rules", "ControlVariateSGD"),
    ("", "strategies._retired", "Anarchic"),
    ("", "strategies.fedcompass", "Compass"),
    ("aggregate", "aggregation", "StalenessWeight expected_seconds=expected_task_seconds"),
    ("aggregate", "aggregation", "mean_direction mean_update reply_weights"),
    ("app", "runs.simulate", "Run simulate"),
    ("checkpoint", "runs.checkpoint", "CheckpointSchedule"),
    ("checks", "core.checks", "ConfigError FedsimError Interrupted SimulationError TaskError"),
    ("checks", "core.checks", "flag=check_bool one_of=check_choice"),
    ("checks", "retired.functions", f"{_CHECKS} seconds"),
    ("compass", "strategies.fedcompass", "Arrival Assignment Compass Group"),
    ("data", "data.partitions", "Table=LabelTable"),
    ("data.images", "data.files", "Femnist"),
    ("data.images", "data.packaged", "Digits Mnist5k"),
    ("data.partitions", "data.partitions", "Divided=DisjointSpread Table=LabelTable"),
    ("data.partitions", "retired.partitions", f"Continuous {_BY_LABEL} {_BY_SIZE}"),
    ("data.partitions.appfl", "data.partitions", "AppflClass DualDirichlet"),
    ("data.partitions.base", "data.partitions", "Divided=DisjointSpread Partition Spread Table=LabelTable"),
    ("data.partitions.by_example", "data.partitions", "Natural"),
    ("data.partitions.by_example", "retired.partitions", "Continuous"),
    ("data.partitions.by_label", "data.partitions", "Dirichlet Pathological Shard"),
    ("data.partitions.by_label", "retired.partitions", _BY_LABEL),
    ("data.partitions.by_size", "data.partitions", "Iid Size"),
    ("data.partitions.by_size", "retired.partitions", _BY_SIZE),
    ("data.partitions.drawn", "data.partitions", "Sampled"),
    ("data.partitions.flwr", "data.partitions", "FlwrDatasets"),
    ("data.sources", "data.dataset", "Dataset Source"),
    ("data.sources", "data.files", "NpzFile"),
    ("data.sources", "data.images", "Embedded"),
    ("data.tabular", "data.packaged", "Adult BreastCancer"),
    ("data.watch", "data.packaged", "Watch"),
    ("data.writers", "data.packaged", "Writers"),
    ("flower.simulated.folder", "flower.simulated", "AppFolder flower_app=FlowerApp"),
    ("flower.simulated.strategy", "flower.simulated", "App FlowerApp"),
    ("kernel", "core.event_queue", "to_ns whole_periods"),
    ("local", "client", "Context Extras=StepTerms LocalSGD TensorSpec"),
    ("local", "local_rules", "SAM"),
    ("local", "retired.rules", "ControlVariateSGD"),
    ("plots", "plots.curves", "carried_forward=step_function curve"),
    ("plots", "plots.style", "MEGABYTE"),
    ("plots", "runs.groups", "Runs"),
    ("plots", "runs.results", "Floats"),
    ("plots.curves", "plots.curves", "carried_forward=step_function"),
    ("plots.graph", "plots", "topology"),
    ("plots.heatmaps", "plots", "participation partition"),
    ("plots.histograms", "plots", "client_accuracy staleness"),
    ("pool.base", "pool", "Pool"),
    ("pool.inline", "pool", "InlinePool"),
    ("problems.base", "problems", "Problem objective_weights"),
    ("problems.least_squares", "problems.convex", "LeastSquares"),
    ("problems.logistic", "problems.convex", "LogisticRegression"),
    ("problems.quadratic", "problems.convex", "Quadratic"),
    ("problems.schedule_only", "problems", "ScheduleOnly"),
    ("recording", "runs", "Run"),
    ("report", "retired.records", "Question ask best_row first_reaching"),
    ("report", "runs.groups", "Groups"),
    ("report.questions", "retired.records", "Question ask best_row first_reaching"),
    ("report.questions", "runs.groups", "Groups"),
    ("rng", "core.randomness", "Draw Randomness"),
    ("runs", "retired.records", "RunRecord"),
    ("runs", "runs.groups", "Interval common_folder configuration_differences distinctions group"),
    ("runs", "runs.groups", "over_seeds t_interval"),
    ("runs", "runs.labels", "strategy_name"),
    ("runs", "runs.loading", "say=print_warning"),
    ("server", "aggregation", "Momentum PlainStep"),
    ("simulation", "simulation.engine", "Simulation"),
    ("simulation.stop", "simulation", "Stop"),
    ("strategies.afa_cd", "strategies.afa", "AfaCd"),
    ("strategies.afa_cs", "strategies.afa", "AfaCs"),
    ("strategies.average_all", "strategies._retired", "AverageAll"),
    ("strategies.average_participating", "strategies._retired", "AverageParticipating"),
    ("strategies.dfedavgm", "strategies._retired", "DFedAvgM"),
    ("strategies.dfedsam", "strategies._retired", "DFedSAM"),
    ("strategies.dfedsam_mgs", "strategies._retired", "DFedSAMMGS"),
    ("strategies.fedadagrad", "strategies._retired", "FedAdagrad"),
    ("strategies.fedadam", "strategies._retired", "FedAdam"),
    ("strategies.fedadmm", "strategies._retired", "FedADMMReleased"),
    ("strategies.fedadmm", "strategies.fedadmm", "DualSGD=AugmentedSGD"),
    ("strategies.fedavg_m_vr", "strategies.fedavg_m", "FedAvgMomentumVR ReducedVarianceSteps"),
    ("strategies.fedavgm", "strategies._retired", "FedAvgM"),
    ("strategies.fedprox", "strategies._retired", "FedProx"),
    ("strategies.fedyogi", "strategies._retired", "FedYogi"),
    ("strategies.known_probability", "strategies.fedau", "KnownProbability"),
    ("strategies.rerce", "strategies.rerce", "UnselectedStep=ContinualStep"),
    ("strategies.scaffold_m_vr", "strategies.scaffold_m", "ScaffoldMomentumVR ScaffoldReducedVarianceSteps"),
    ("strategy", "retired.functions", "idle_with_data"),
    ("strategy", "strategies._retired", "Anarchic"),
    ("system", "devices", "Availability Compute Faults Network System"),
    ("system.availability", "devices.availability", "Always Availability Bernoulli Cyclic Markov"),
    ("system.charging", "devices.availability", "Charging"),
    ("system.compute", "devices.compute", "Compute Constant=ConstantCompute Exponential=ExponentialCompute"),
    ("system.compute", "devices.compute", "Linear=LinearCompute Lognormal=LognormalCompute"),
    ("system.compute", "devices.compute", "Normal=NormalCompute Uniform=UniformCompute"),
    ("system.faults", "devices", "Faults"),
    ("system.network", "devices.network", "Constant=ConstantNetwork Lognormal=LognormalNetwork"),
    ("system.network", "devices.network", "Mobile=MobileNetwork Network NoNetwork"),
    ("system.participation", "devices.availability", "Diurnal LabelCorrelated"),
    ("system.traces", "devices.traces", "TraceAvailability TraceCompute TraceNetwork load_trace write_trace"),
    ("tracking", "runs.tracking", "Tracker"),
    ("tracking.base", "runs.tracking", "Tracker"),
    ("tracking.tensorboard", "runs.tracking", "TensorBoard"),
    ("vectors", "core.vectors", "Layout mean weighted_sum"),
    ("version", "core", "__version__"),
    ("wire.quantisation", "communication.compression", "Quantiser"),
)

_SECOND = (
    ("aggregation", "aggregation.means", "Mean *"),
    ("aggregation", "aggregation.staleness", "StalenessWeight *"),
    ("aggregation", "aggregation.server_optimizers", "Adagrad Adam Momentum NesterovMomentum PlainStep Yogi *"),
    ("cli.traces", "devices.converters.devices", "Presence *"),
    ("cli.traces", "devices.converters.fedscale", "*"),
    ("cli.traces", "devices.converters.flash", "*"),
    ("client", "client.context", "Context StepTerms TensorSpec *"),
    ("client", "client.sgd", "LocalSGD *"),
    ("communication", "communication.sizes", "*"),
    ("communication", "communication.channel", "Channel Compressed *"),
    ("communication.privacy", "communication.renyi", "ORDERS"),
    ("configuration.compose", "core.shell", "quoted"),
    ("core.checks", "core.errors", "ConfigError FedsimError Interrupted PoolLostError SimulationError TaskError *"),
    ("core.checks", "core.introspection", "Overridable *"),
    ("core.files", "core.outputs", "*"),
    ("core.files", "core.safe_pickle", "_Array _DType _Frame _PlainUnpickler *"),
    ("core.process", "core.process.resources", "*"),
    ("core.process", "core.process.memory", "*"),
    ("core.process", "core.process.signals", "SignalHandler *"),
    ("core.process", "core.process.rounding", "*"),
    ("data.arrays", "data.labels", "*"),
    ("data.arrays", "data.scaling", "*"),
    ("data.arrays", "data.frames", "*"),
    ("data.arrays", "data.hashing", "*"),
    ("data.dataset", "data.batches", "LABEL_COLUMNS"),
    ("data.dataset", "data.encoding", "SCALINGS"),
    ("data.dataset", "data.examples", "READ_TWICE"),
    ("data.files", "data.files.reading", "*"),
    ("data.files", "data.files.npz", "NpzFile *"),
    ("data.files", "data.files.table", "TableFile *"),
    ("data.files", "data.files.image_folder", "ImageFolder *"),
    ("data.files", "data.files.leaf", "Femnist Leaf *"),
    ("data.packaged", "data.packaged.reading", "*"),
    ("data.packaged", "data.packaged.digits", "Digits Mnist5k *"),
    ("data.packaged", "data.packaged.writers", "Style Writers *"),
    ("data.packaged", "data.packaged.tables", "Adult BreastCancer Flights MovieLens Schools Shuttle Temperatures *"),
    ("data.packaged", "data.packaged.watch", "Watch *"),
    ("data.partitions", "data.partitions.base", "DisjointSpread LabelTable Partition Spread *"),
    ("data.partitions", "data.partitions.counts", "*"),
    ("data.partitions", "data.partitions.by_size", "Iid Size *"),
    ("data.partitions", "data.partitions.by_label", "AppflClass Dirichlet DualDirichlet Pathological Shard *"),
    ("data.partitions", "data.partitions.natural", "Natural *"),
    ("data.partitions", "data.partitions.sampled", "Sampled SampledSpread *"),
    ("data.partitions", "data.partitions.flwr", "FlwrDatasets *"),
    ("devices", "devices.faults", "Faults *"),
    ("devices", "devices.system", "System *"),
    ("devices.availability", "devices.availability.base", "Always Availability *"),
    ("devices.availability", "devices.availability.slotted", "Bernoulli Diurnal Slotted *"),
    ("devices.availability", "devices.availability.switching", "Cyclic Markov Switching _ContinuousMarkov"),
    ("devices.availability", "devices.availability.switching", "_SlottedMarkov *"),
    ("devices.availability", "devices.availability.label_correlated", "LabelCorrelated *"),
    ("devices.availability", "devices.availability.charging", "Charging *"),
    ("devices.traces", "devices.trace_files", "Switches Trace *"),
    ("devices.traces", "devices.trace_writing", "*"),
    ("flower.client_app", "flower.client_store", "ClientStore *"),
    ("flower.client_app", "flower.learner", "Learner OneHolder *"),
    ("flower.deployment", "flower.remote_tasks", "*"),
    ("flower.guard", "flower.reply_filter", "IncompleteReply ReplyFilter *"),
    ("flower.server_app", "flower.deployment", "Deployment WallClockQueue *"),
    ("flower.server_app", "flower.deployable", "*"),
    ("flower.server_app", "flower.measured_devices", "ConnectedClients MeasuredSpeeds UnknownNetwork *"),
    ("flower.server_app", "flower.remote_tasks", "NoStates RemoteTasks *"),
    ("flower.simulated", "flower.simulated.strategy", "FlowerApp _ForwardToFedsim *"),
    ("flower.simulated", "flower.simulated.app_folder", "App AppFolder *"),
    ("local_rules", "local_rules.sam", "SAM *"),
    ("local_rules", "local_rules.adversarial", "Adversarial Ascent *"),
    ("local_rules", "local_rules.growing", "GrowingBatches *"),
    ("local_rules", "local_rules.curriculum", "Curriculum Pacing *"),
    ("local_rules", "local_rules.personal", "APFL Ditto FedRep PFedMe PersonalModel *"),
    ("optimizers", "optimizers.base", "LayerInputs Nesterov Optimizer *"),
    ("optimizers", "optimizers.adaptive", "AdaBelief AdamW LocalAdagrad *"),
    ("optimizers", "optimizers.second_order", "MFAC MKOR *"),
    ("optimizers", "optimizers.schedules", "CosineDecay ExponentialDecay LinearDecay RefinedDecay RexDecay Schedule"),
    ("optimizers", "optimizers.schedules", "StepDecay UpdateNorms *"),
    ("plots", "plots.command", "FigureType *"),
    ("plots.clients", "plots.timeline", "BAR_HEIGHT DEFAULT_TASKS IDLE LOST STAGES TIMES client_timeline lost_tasks"),
    ("plots.clients", "plots.timeline", "server_versions task_stages timeline_legend"),
    ("plots.curves", "plots.distributions", "MAXIMUM_BINS client_accuracy staleness"),
    ("pool", "pool.base", "Pool *"),
    ("pool", "pool.inline", "InlinePool *"),
    ("pool.ray", "pool.ray_worker", "Worker WorkerInfo *"),
    ("problems", "problems.base", "Problem *"),
    ("problems", "problems.labelled", "LabelledProblem *"),
    ("problems", "problems.schedule_only", "ScheduleOnly *"),
    ("problems.classification", "problems.supervised", "Supervised *"),
    ("problems.classification", "problems.client_split", "ClientSplit *"),
    ("problems.convex", "problems.convex.quadratic", "Quadratic *"),
    ("problems.convex", "problems.convex.bilinear", "Bilinear *"),
    ("problems.convex", "problems.convex.questions", "Questions *"),
    ("problems.convex", "problems.convex.linear", "LeastSquares LinearProblem LogisticRegression *"),
    ("problems.convex", "problems.convex.pca", "PrincipalComponents *"),
    ("problems.losses", "problems.measures", "Measure *"),
    ("problems.losses", "problems.metrics", "accuracy auc macro_f1 mean_absolute_error perplexity r2 *"),
    ("problems.losses", "core.directions", "FALLING RISING is_rising is_unclear"),
    ("problems.modules", "problems.module_checks", "SideEffects *"),
    ("problems.modules", "problems.sharing", "Sharing *"),
    ("problems.modules", "problems.flat_module", "FlatModule *"),
    ("problems.modules", "simulation.compatibility", "*"),
    ("report", "report.command", "*"),
    ("report", "report.tables", "TextTable *"),
    ("report", "report.formats", "*"),
    ("report", "report.page", "*"),
    ("runs", "runs.results", "Run *"),
    ("runs", "runs.loading", "*"),
    ("runs.checkpoint", "runs.serialization", "CheckpointError *"),
    ("runs.directory", "runs.recorder", "Recorder _LogFile *"),
    ("runs.directory", "runs.trust", "*"),
    ("runs.directory", "runs.summary", "*"),
    ("runs.groups", "runs.compared_settings", "DATA_HASH DATA_PATHS DEVICE_MODELS UNSET"),
    ("runs.groups", "runs.labels", "strategy_name"),
    ("runs.simulate", "runs.unused", "*"),
    ("runs.tracking", "runs.progress", "LiveProgress SweepProgress _SweepDisplay *"),
    ("simulation", "simulation.stop", "Stop *"),
    ("simulation", "simulation.state", "ClientStates RunState *"),
    ("simulation.engine", "simulation.picking", "*"),
    ("simulation.engine", "simulation.program", "ServerProgram"),
    ("strategy", "strategy.base", "Strategy *"),
    ("strategy", "strategy.synchronous", "Round Synchronous *"),
    ("strategy", "strategy.asynchronous", "Asynchronous *"),
    ("strategy", "strategy.peers", "Peers *"),
    ("sweeps", "sweeps.sweeper", "GridSweeper *"),
    ("sweeps", "sweeps.validation", "*"),
    ("sweeps", "sweeps.command", "*"),
    ("sweeps.members", "sweeps.naming", "*"),
    ("sweeps.members", "sweeps.index", "Index *"),
    ("training", "training.tasks", "Measurements TaskInput TaskResult *"),
    ("training", "training.interfaces", "Engine EqualBits ProblemWithTrainer Trainer *"),
    ("training.native", "training.native.loading", "*"),
    ("training.native", "training.native.engine", "NativeEngine *"),
    ("training.native", "training.native.linear", "NativeLinear *"),
    ("training.trainer", "training.backend", "*"),
    ("training.trainer", "training.contexts", "EngineContext NativeContext ProblemContext StackContext *"),
    ("training.trainer", "training.stacks", "*"),
    # These have not moved. With a row, no move can change their stored names, or allow them in checkpoints.
    ("aggregation.robust", "aggregation.robust", "Bulyan CentredClipping Flag GeometricMedian Krum Median"),
    ("aggregation.robust", "aggregation.robust", "NeighbourMean NormBound RobustRule RuleWithAttackers TrimmedMean"),
    ("cli.main", "cli.main", "_Parser"),
    ("communication.attacks", "communication.attacks", "Alie Attack Backdoor FreeRider InnerProduct LabelFlip Mimic"),
    ("communication.attacks", "communication.attacks", "MinMax Noise Scale Seen SignFlip _Collusion"),
    ("communication.compression", "communication.compression", "Compression Half Int8 NaturalCompression Part QSGD"),
    ("communication.compression", "communication.compression", "Quantiser RandomK Sign TopK"),
    ("communication.privacy", "communication.privacy", "Accountant GaussianNoise Privacy PrivateMean"),
    ("configuration.assemble", "configuration.assemble", "Assembly"),
    ("configuration.choices", "configuration.choices", "ChoiceSearchPath ChoiceSource Preset Setting"),
    ("configuration.compose", "configuration.compose", "Composer"),
    ("core.event_queue", "core.event_queue", "EventQueue Phase"),
    ("core.log", "core.log", "Log"),
    ("core.randomness", "core.randomness", "Draw Randomness"),
    ("core.vectors", "core.vectors", "Layout"),
    ("data.dataset", "data.dataset", "Dataset Source"),
    ("data.images", "data.images", "Cifar10 Cifar100 Embedded Emnist FashionMnist FashionMnistRgb IdxImages Mnist"),
    ("data.public", "data.public", "PublicData"),
    ("data.shakespeare", "data.shakespeare", "Role ShakespeareRoles"),
    ("devices.compute", "devices.compute", "BurstyCompute Compute ConstantCompute ExponentialCompute LinearCompute"),
    ("devices.compute", "devices.compute", "LognormalCompute NormalCompute UniformCompute"),
    ("devices.network", "devices.network", "ConstantNetwork LognormalNetwork MobileNetwork Network NoNetwork"),
    ("devices.traces", "devices.traces", "TraceAvailability TraceCompute TraceNetwork"),
    ("federation", "federation", "Federation Reply Task Timer"),
    ("flower.certificates", "flower.certificates", "NodeKey ServerFiles"),
    ("flower.commands", "flower.commands", "Command Commands"),
    ("flower.guard", "flower.guard", "Guard"),
    ("flower.local", "flower.local", "LocalDeployment Process"),
    ("flower.messages", "flower.messages", "ClientOffer DeploymentConfig DeploymentSettings MessageError"),
    ("flower.messages", "flower.messages", "NodeDescription PlainRecord TaskReport TaskRequest"),
    ("flower.node_pool", "flower.node_pool", "ClientNode GridChanges InvalidResult NodePool SentTask TaskEnd"),
    ("flower.node_pool", "flower.node_pool", "TooLargeError"),
    ("flower.simulated.clients", "flower.simulated.clients", "AppClients ReplyToMessage"),
    ("flower.simulated.grid", "flower.simulated.grid", "RunOverError VirtualGrid"),
    ("flower.simulated.models", "flower.simulated.models", "AppModels ByteLayout"),
    ("flower.simulated.virtual_time", "flower.simulated.virtual_time", "AppClock Timeline _Replacement"),
    ("inversion", "inversion", "Inversion Reconstruction _Update"),
    ("pool.ray", "pool.ray", "RayPool TaskGroup WorkerHandle"),
    ("pool.transport", "pool.transport", "Region _Unpickler"),
    ("problems.classification", "problems.classification", "Classification Regression"),
    ("problems.gaussian_process", "problems.gaussian_process", "GaussianProcess"),
    ("problems.layers", "problems.layers", "Chain ChainLayer GradientWriter LinearLayer ManualLayer ManualSequential"),
    ("problems.layers", "problems.layers", "_Activation _Conv2d _Dropout _Flatten _MaxPool2d"),
    ("problems.losses", "problems.losses", "CrossEntropy binary huber squared"),
    ("problems.models", "problems.models", "CharLstm Cnn GeneratedMlp LeNet Logistic Mlp Model ResNet18Gn Transformer"),
    ("problems.models", "problems.models", "_Block _CharLstm _GeneratedMlp _OwnParameters _Residual _Transformer"),
    ("problems.modules", "problems.modules", "StackableModule"),
    ("report.comparison", "report.comparison", "Comparison Summary Target Totals"),
    ("runs.checkpoint", "runs.checkpoint", "CheckpointFolder CheckpointSchedule NextCheckpoint"),
    ("runs.directory", "runs.directory", "InUseError RunDirectory _Content"),
    ("runs.groups", "runs.groups", "Interval"),
    ("runs.tracking", "runs.tracking", "TensorBoard Tracker TrackerObserver"),
    ("simulation.engine", "simulation.engine", "Simulation"),
    ("simulation.evaluation", "simulation.evaluation", "Evaluation"),
    ("simulation.lifecycle", "simulation.lifecycle", "Lifecycle"),
    ("simulation.links", "simulation.links", "Links Transfer"),
    ("simulation.selection", "simulation.selection", "ClientCurriculum Fastest Oort PowerOfChoice Selection"),
    ("simulation.tasks", "simulation.tasks", "DispatchArguments LiveTask Preparation Status"),
    ("sweeps.launcher", "sweeps.launcher", "Member ProcessLauncher Running _PipeStream"),
    ("sweeps.members", "sweeps.members", "Action MemberRunner Objective Outcome"),
    ("topology", "topology", "Exponential Full Grid Pull Random Ring RisingPull Topology"),
    ("training.batches", "training.batches", "Batch Block StackBatches"),
    ("training.engines", "training.engines", "ClosedForm SingleAsPair Vmapped ZeroGradient _Buffers"),
    ("training.trainer", "training.trainer", "GroupTrainer RuleInfo"),
)

_THIRD = (
    ("pool.base", "core.gpu", "DEVICES"),
    ("sweeps.launcher", "sweeps.processes", "LONGEST_FOLDER PRELOADED SOCKET_FOLDERS"),
    ("training.trainer", "core.gpu", "reproducible"),
    ("configuration.stored", "runs.trust", "ARITHMETIC RUNS_ANY_CODE"),
    ("data.files.image_folder", "data.files.image_paths", "IMAGE_SUFFIXES"),
    ("data.files.table", "data.tables.settings", "MISSING"),
    ("legacy.moved", "legacy.imports", "forward_names"),
    ("legacy.moved", "retired.names", "SUCCESSORS"),
    ("legacy.names", "retired.names", "RELEASED"),
    ("legacy.table", "legacy.names", "TODAY"),
    ("legacy.table", "retired.names", "MOVED"),
    ("problems.measures", "core.directions", "FALLING RISING is_rising is_unclear"),
    ("problems.metrics", "core.directions", "FALLING RISING is_rising is_unclear"),
    ("report.result", "report.making", "make_report"),
    ("runs.groups", "runs.compared_settings", "RANDOMNESS"),
    ("runs.results", "runs.parts", "EXECUTION_KEYS"),
    ("runs.results", "runs.settings", "find_setting"),
    ("runs.simulate", "runs.preparation.prepare", "*"),
    ("runs.stored_names", "legacy.names"),
    ("runs.stored_parts", "runs.trust", "OWN_CLASSES is_foreign"),
    ("simulation.divergence", "core.explosion", "ALL_REJECTED CERTAIN_GROWTH FINAL_GROWTH LARGE_GROWTH LEARNT"),
    ("simulation.divergence", "core.explosion", "RECOVERED SMALL_GROWTH describe_growth explosion growth watched"),
    ("simulation.links", "simulation.messages", "Transfer"),
    ("simulation.tasks", "simulation.starting", "Preparation *"),
    ("runs.added_settings", "runs.provenance.added_settings"),
    ("runs.added_state", "runs.storage.added_state"),
    ("runs.checkpoint", "runs.storage.checkpoint"),
    ("runs.compared_settings", "runs.grouping.compared_settings"),
    ("runs.directory", "runs.storage.directory"),
    ("runs.group_list", "runs.grouping.group_list"),
    ("runs.groups", "runs.grouping.groups"),
    ("runs.identity", "runs.provenance.identity"),
    ("runs.labels", "runs.grouping.labels"),
    ("runs.memory", "runs.preparation.memory"),
    ("runs.migrations", "legacy.migrations"),
    ("runs.model_files", "runs.trained.model_files"),
    ("runs.new_inputs", "runs.trained.new_inputs"),
    ("runs.noise_level", "runs.preparation.noise_level"),
    ("runs.origins", "runs.grouping.origins"),
    ("runs.own_defaults", "runs.preparation.own_defaults"),
    ("runs.predicted_table", "runs.trained.predicted_table"),
    ("runs.prediction", "runs.trained.prediction"),
    ("runs.privacy", "runs.preparation.privacy"),
    ("runs.progress", "runs.monitoring.progress"),
    ("runs.python_models", "runs.provenance.python_models"),
    ("runs.recompute", "runs.storage.recompute"),
    ("runs.recorder", "runs.storage.recorder"),
    ("runs.resuming", "runs.storage.resuming"),
    ("runs.saved_encoding", "runs.trained.saved_encoding"),
    ("runs.saved_models", "runs.storage.saved_models"),
    ("runs.serialization", "runs.storage.serialization"),
    ("runs.services", "runs.monitoring.services"),
    ("runs.stored_parts", "runs.trained.stored_parts"),
    ("runs.summary", "runs.storage.summary"),
    ("runs.target", "runs.preparation.target"),
    ("runs.tracking", "runs.monitoring.tracking"),
    ("runs.trained_model", "runs.trained.trained_model"),
    ("runs.traits", "runs.provenance.traits"),
    ("runs.unused", "runs.preparation.unused"),
)

_FOURTH = (
    ("flower.node_data", "runs.preparation.example_files", "ARRAYS IMAGES SERVER_ONLY TABLE"),
    ("report.result", "report.base", "FORMATS file_names"),
    ("strategies.lora", "strategies.lora_steps", "Factors HEADS LowRankSteps"),
    ("problems.classification", "problems.module_preparation", "*"),
    ("problems.supervised", "problems.module_preparation", "*"),
    ("problems.supervised", "problems.gradients.gradients", "*"),
    ("simulation.evaluation", "simulation.personal_measure", "PREFIXES"),
    ("simulation.evaluation", "runs.storage.saved_models", "personal_models"),
    ("data.labels", "data.target_kinds", "TARGETS as_labels"),
    ("problems.huggingface", "problems.scoring.output_kinds", "PROBLEM_TYPES"),
    ("problems.huggingface", "problems.pretrained.recorded", "at_commit at_image_size"),
    ("problems.interface", "problems.scoring.model_interface", "ModelInterface"),
    ("problems.losses", "problems.scoring.output_kinds", "DEFAULTS"),
    ("problems.modules", "problems.gradients.stackable", "StackableModule"),
    ("problems.accumulation", "problems.gradients.accumulation"),
    ("problems.backbone", "problems.gradients.backbone"),
    ("problems.batch", "problems.gradients.batch"),
    ("problems.calls", "problems.torch_modules.calls"),
    ("problems.causality", "problems.torch_modules.causality"),
    ("problems.chats", "problems.pretrained.chats"),
    ("problems.evaluation_batches", "problems.evaluating.evaluation_batches"),
    ("problems.evaluator", "problems.evaluating.evaluator"),
    ("problems.flat_module", "problems.gradients.flat_module"),
    ("problems.frozen", "problems.torch_modules.frozen"),
    ("problems.head", "problems.gradients.head"),
    ("problems.heap", "problems.torch_modules.heap"),
    ("problems.hub", "problems.pretrained.hub"),
    ("problems.huggingface", "problems.pretrained.huggingface"),
    ("problems.huggingface_inputs", "problems.pretrained.huggingface_inputs"),
    ("problems.huggingface_tasks", "problems.pretrained.huggingface_tasks"),
    ("problems.kept_features", "problems.gradients.kept_features"),
    ("problems.label_fit", "problems.scoring.label_fit"),
    ("problems.layers", "problems.gradients.layers"),
    ("problems.losses", "problems.scoring.losses"),
    ("problems.measures", "problems.scoring.measures"),
    ("problems.metrics", "problems.scoring.metrics"),
    ("problems.module_checks", "problems.torch_modules.module_checks"),
    ("problems.modules", "problems.torch_modules.modules"),
    ("problems.predictions", "problems.scoring.predictions"),
    ("problems.pretrained_start", "problems.pretrained.pretrained_start"),
    ("problems.restricted", "problems.gradients.restricted"),
    ("problems.tracing", "problems.gradients.tracing"),
    ("problems.trial_batch", "problems.torch_modules.trial_batch"),
)

_FIFTH = (
    ("runs.trained.trained_model", "legacy.old_runs.recovered", "saved_from_data"),
    ("data.files.image_paths", "legacy.old_data.images", "released_images"),
    ("data.frames", "legacy.old_data.frames"),
    ("data.tables.earlier", "legacy.old_data.tables"),
    ("data.tables.earlier", "legacy.old_data.frames", "earlier_arguments"),
    ("data.texts", "legacy.old_data.tables", "earlier_text_dataset"),
    ("legacy.names", "core.introspection", "is_fedsim"),
    ("legacy.imports", "legacy.lookup", "CHANGED_MODULES OLD_MODULES OLD_PACKAGES forward_names old_name"),
    ("legacy.table", "legacy.choices", "ADVICE CHOICES OldPreset PRESETS PRESET_CHOICES"),
    ("legacy.table", "legacy.stored", "ADDED_GROUPS ADDED_SETTINGS ATTRIBUTES"),
    ("simulation.compatibility", "simulation.combination", "Combination"),
    ("problems.sharing", "problems.gradients.head", "private_parameters"),
    ("studies.file", "studies.study", "Method Scenario Study in_fold"),
    ("sweeps.index", "runs.loading", "without_results"),
    ("plots.style", "plots.legends", "add_group_legend add_legend"),
    ("plots.style", "plots.text", "CHARACTERS_PER_INCH ZERO_WIDTH_SPACE artist_label literal wrapped"),
    ("cli.deploy", "cli.deploy_flags", "DESCRIPTION EPILOG add_arguments"),
)

_SIXTH = (
    ("runs.compared_settings", "runs.grouping.run_values", "UNSET DATA_HASH DATA_PATHS DEVICE_MODELS"),
    ("runs.compared_settings", "runs.grouping.run_values", "ComparedSettings short_name"),
    ("flower.dropin.tasks", "flower.failures", "FIRST_FAILURES LATER_FAILURES"),
    ("runs.provenance.identity", "runs.provenance.changes", "changed_setting setting_changes"),
    ("runs.grouping.compared_settings", "legacy.old_runs.compared", "RANDOMNESS"),
    ("pool.ray", "pool.ray_queue", "FULL_GROUP FULL_GROUP_BYTES SHORT_SECONDS TaskGroup"),
    ("pool.ray", "pool.ray_actors", "CHECK_SECONDS EXAMPLES MAXIMUM_FAILED_STARTS NO_ROOM_SECONDS QUIET_SECONDS"),
    ("pool.ray", "pool.ray_actors", "OTHER_ROUNDING WorkerHandle"),
    ("pool.ray", "pool.ray_calls", "MAXIMUM_RETRIES"),
    ("pool.ray", "pool.ray_evaluation", "SHORT_EVALUATION_SECONDS"),
    ("pool.ray", "pool.transport", "STORED_BYTES"),
    ("training.trainer", "core.process.memory", "TASKS_BETWEEN_RETURNS"),
)

_SEVENTH = (
    ("strategies.fedavg_m", "local_rules.corrected", "with_decay"),
    ("local_rules.curriculum", "local_rules.pacing", "PACING_CURVES Pacing"),
)

_EIGHTH = (
    ("sweeps.launcher", "sweeps.member_process", "MESSAGE_SECONDS _PipeStream"),
    ("sweeps.launcher", "sweeps.processes", "ALL_SIGNALS process_context"),
    ("runs.preparation.unused", "core.repeats", "logger"),
    ("runs.storage.recorder", "core.repeats", "TERMINAL"),
    ("flower.attendance", "flower.server.attendance"),
    ("flower.backlog", "flower.server.backlog"),
    ("flower.deployment", "flower.server.deployment"),
    ("flower.failures", "flower.server.failures"),
    ("flower.measured_devices", "flower.server.measured_devices"),
    ("flower.node_pool", "flower.server.node_pool"),
    ("flower.pulls", "flower.server.pulls"),
    ("flower.remote_tasks", "flower.server.remote_tasks"),
    ("flower.restarts", "flower.server.restarts"),
    ("flower.sample_changes", "flower.server.sample_changes"),
    ("flower.site_best", "flower.server.site_best"),
    ("flower.site_evaluation", "flower.server.site_evaluation"),
    ("flower.site_summary", "flower.server.site_summary"),
    ("flower.watched_grid", "flower.server.watched_grid"),
    ("flower.client_store", "flower.node.client_store"),
    ("flower.learner", "flower.node.learner"),
    ("flower.node_data", "flower.node.node_data"),
    ("flower.node_evaluation", "flower.node.node_evaluation"),
    ("flower.step_times", "flower.node.step_times"),
    ("flower.deployable", "flower.checks.deployable"),
    ("flower.node_code", "flower.checks.node_code"),
    ("flower.node_noise", "flower.checks.node_noise"),
    ("flower.site_checks", "flower.checks.site_checks"),
    ("flower.forked_tasks", "flower.programs.forked_tasks"),
    ("flower.lost_answers", "flower.programs.lost_answers"),
    ("flower.node_clock", "flower.programs.node_clock"),
    ("flower.proxies", "flower.programs.proxies"),
    ("flower.reply_filter", "flower.programs.reply_filter"),
    ("flower.transfer_times", "flower.programs.transfer_times"),
    ("flower.app_files", "flower.launch.app_files"),
    ("flower.certificates", "flower.launch.certificates"),
    ("flower.commands", "flower.launch.commands"),
    ("flower.federation_folder", "flower.launch.federation_folder"),
    ("flower.ignored_files", "flower.launch.ignored_files"),
    ("flower.local", "flower.launch.local"),
    ("report.comparison", "report.run_metrics", "how_diverged late_mean reversed_metrics"),
    ("report.comparison", "report.targets", "Target choose_target check_level first_reaching cost_to_target"),
    ("report.comparison", "report.summaries", "Summary summarise difference mean_cost cost_difference by_seed Totals"),
    ("report.comparison", "report.summaries", "totals"),
    ("report.comparison", "report.conditions", "SIMILAR_WORK PAID_WORK unequal_conditions"),
    ("report.comparison", "report.baselines", "METHOD_SETTINGS find_baselines"),
    ("data.dataset", "data.loading", "ARRAYS as_source load_and_hash"),
    ("data.dataset", "data.magnitudes", "MAXIMUM_RATIO"),
    ("configuration.compose", "configuration.overrides", "MAX_MEMBERS read_words warn_of_repeated_keys parse"),
    ("configuration.compose", "configuration.overrides", "swept_values expand"),
    ("configuration.compose", "configuration.error_texts", "unknown_key"),
    ("configuration.compose", "configuration.resolving", "choice_names as_current_job resolved out_path"),
    ("configuration.compose", "configuration.command_line", "HYDRA_KEYS compose_command check_experiments"),
    ("configuration.compose", "configuration.command_line", "check_same_folder"),
)

_NINTH = (
    ("sweeps.member_process", "sweeps.run_process"),
    ("sweeps.run_process", "sweeps.run_output", "_PipeStream"),
    ("simulation.engine", "simulation.checkpoints", "SAVED"),
    ("client.sgd", "client.overrides", "PLANNING_METHODS TRAINING_METHODS"),
    ("client.sgd", "client.wrapping", "_empty_rule"),
    ("sweeps.processes", "retired.sockets", "LONGEST_FOLDER SOCKET_FOLDERS"),
    ("problems.gradients.layers", "problems.gradients.chains", "Chain ChainLayer chain_layers"),
    ("problems.gradients.layers", "problems.gradients.conversion", "Kind manual_layers sequence is_altered"),
    ("problems.gradients.layers", "problems.gradients.conversion", "damages_memory"),
)

_TENTH = (
    ("runs.provenance.given_code", "runs.provenance.code.given_code"),
    ("runs.provenance.imported_files", "runs.provenance.code.imported_files"),
    ("runs.provenance.stale_modules", "runs.provenance.code.stale_modules"),
    ("sweeps.script_values", "runs.provenance.code.module_values"),
    ("runs.provenance.identity", "runs.provenance.code.hashes", "source_hashes own_code file_version"),
    ("runs.provenance.identity", "runs.provenance.code.hashes", "with_imported_code"),
    ("runs.provenance.identity", "runs.provenance.ingredients", "OF_MODULE MAXIMUM_FILES same_data loads_other_data"),
    ("runs.provenance.identity", "retired.identities", "differences with_files_of"),
    ("sweeps.members", "sweeps.inputs", "DATA_KEYS data_key initial_entry"),
    ("report.latex", "retired.records", "WIDTH"),
    ("studies.file", "studies.sections", "ELSEWHERE IMPORT_KEYS"),
    ("studies.file", "studies.study", "STUDY_KEYS Grid"),
)

_ELEVENTH: tuple[tuple[str, ...], ...] = ()

_REPORT = {
    "computed": "baselines best choice claims comparison concurrency energy measures pivot run_metrics site_results "
    "site_statistics summaries targets unpriced",
    "wording": "ablation caveats claim_texts conditions data_use description overview paper site_verdict tables "
    "verdict",
    "writing": "figures formats latex page terminal",
}

_TWELFTH = (
    *((f"report.{name}", f"report.{folder}.{name}") for folder, names in _REPORT.items() for name in names.split()),
    ("report.choice", "report.wording.tried", "choice_table"),
    ("report.formats", "report.writing.pair_files", "ranking_csv"),
)

_INTO_FOLDERS = {
    ("studies", "definition"): "base_files base_merge cases claims file imports limitations sections study trust "
    "tuned_values values variants",
    ("studies", "planning"): "equal_rows metric plan references replacements splits untuned",
    ("studies", "folder"): "begun chosen_file edits given_file jobs labels result tuning_seeds unchanged",
    ("studies", "reuse"): "base_runs copies kept_states longer run_cache",
    ("studies", "running"): "cluster dry_run launch planner search stage_runs stages tuning",
    ("sweeps", "one_run"): "failures index inputs members naming outdated repeating retries run_lines shared_data "
    "shared_settings stops temporary",
    ("sweeps", "checking"): "checks forecast grids other_seeds validation",
    ("sweeps", "forking"): "fork_server gpus hydra_config import_checks libraries library_server processes run_output "
    "run_process serving surroundings",
    ("sweeps", "on_ray"): "cluster cluster_run node_run shared_folder",
}

_THIRTEENTH = (
    *(
        (f"{package}.{name}", f"{package}.{folder}.{name}")
        for (package, folder), names in _INTO_FOLDERS.items()
        for name in names.split()
    ),
    ("report.computed.best", "report.choosing"),
    ("report.computed.choice", "report.choosing", "choose"),
    ("report.computed.unpriced", "report.wording.conditions", "unpriced_work"),
)


class Row(NamedTuple):
    """A name or a module that has moved."""

    old: str
    """The full name of the module in the release."""
    name: str
    """The name in this module; ``*`` for all that ``new`` has, and empty for the module itself."""
    new: str
    """The module to which it went, which may have moved since."""
    new_name: str
    release: str
    """The commit of the release."""
    warns: bool


def _rows(release: str, warns: bool, lines: tuple[tuple[str, ...], ...]) -> list[Row]:
    return [
        Row(f"fedsim.{old}".rstrip("."), name.partition("=")[0], f"fedsim.{new}", name.split("=")[-1], release, warns)
        for old, new, *names in lines
        for name in (names[0].split() if names else [""])
    ]


ROWS = (
    *_rows("1f05eae", True, _FIRST),
    *_rows("f901ad3", False, _SECOND),
    *_rows("f47e8e9", False, _THIRD),
    *_rows("f10fe811", False, _FOURTH),
    *_rows("85a9794d", False, _FIFTH),
    *_rows("28fa2ce1", False, _SIXTH),
    *_rows("2d024e21", False, _SEVENTH),
    *_rows("ad4efa57", False, _EIGHTH),
    *_rows("901774b2", False, _NINTH),
    *_rows("aca804af", False, _TENTH),
    *_rows("0e25908a", False, _ELEVENTH),
    *_rows("24b8ca6e", False, _TWELFTH),
    *_rows("114c2863", False, _THIRTEENTH),
)
"""The table, the oldest release first."""

TODAY = {f"{row.old}.{row.name}": f"{row.new}.{row.new_name}" for row in ROWS if row.warns}
"""The dotted names that replace those of the first release, by the old names."""

MODULES = {row.old: row.new for row in ROWS if not row.name}
"""The new paths of the modules that have moved as a whole, by their old paths."""


def todays_module(module: str) -> str:
    """Return the present path of a module that may have moved."""
    while module in MODULES:
        module = MODULES[module]
    return module


_OLDEST_PATH = {todays_module(old): old for old in reversed(MODULES)}
_ROWS_OF_NAME: dict[str, list[Row]] = {}
for _row in ROWS:
    if not _row.warns:
        _ROWS_OF_NAME.setdefault(_row.name, []).append(_row)


def todays_home(module: str, name: str) -> str:
    """Return the module that has a top-level name of ``module`` today, by the rows without a warning or ``*``."""
    module = todays_module(module)
    for row in _ROWS_OF_NAME.get(name, ()):
        if todays_module(row.old) == module:
            module = todays_module(row.new)
    return module


def stored_module(value: Any) -> str:
    """Return the module in the stored name of a class or function."""
    module: str = value.__module__
    name = value.__qualname__.partition(".")[0]
    for row in _ROWS_OF_NAME.get(name, ()):
        if getattr(find_stored(row.old, name), "__module__", None) == module:  # otherwise only the names are equal
            return row.old
    return _OLDEST_PATH.get(module, module)


def stored_name(value: Any, separator: str = ".") -> str:
    """Return the stored name of a class or function, with ``separator`` after the module."""
    value = getattr(value, "__dict__", {}).get("stored_as", value)  # see fedsim.strategies._retired
    return f"{stored_module(value)}{separator}{value.__qualname__}"


def find_stored(module: str, name: str) -> Any:
    """Return what is stored under a name, without importing a module; None if it is not loaded.

    Args:
        module: the module of the stored name.
        name: the rest of it, with dots for a class within a class.
    """
    first, *inner = name.split(".")
    found: Any = sys.modules.get(todays_home(module, first))
    for each in (first, *inner):
        found = getattr(found, "__dict__", {}).get(each)  # `getattr` would call the `__getattr__` of a module
    return found
