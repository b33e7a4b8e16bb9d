"""The names under which configurations and checkpoints store classes. A class keeps its name when it moves.

The *stored name* of a class is the path that it had in its first release. To move a class, re-export it from its old
module. If that module does not list it in ``RELEASED``, as for strategies and new classes, add it there.
"""

from __future__ import annotations

import sys
from typing import Any

RELEASED = {
    "fedsim.aggregation": "Adagrad Adam Mean Momentum NesterovMomentum PlainStep StalenessWeight Yogi",
    "fedsim.aggregation.robust": "Bulyan CentredClipping Flag GeometricMedian Krum Median NeighbourMean NormBound "
    "RobustRule RuleWithAttackers TrimmedMean",
    "fedsim.cli.main": "_Parser",
    "fedsim.cli.traces": "Presence",
    "fedsim.client": "Context LocalSGD StepTerms TensorSpec",
    "fedsim.communication": "Channel Compressed",
    "fedsim.communication.attacks": "Alie Attack Backdoor FreeRider InnerProduct LabelFlip Mimic MinMax Noise Scale "
    "Seen SignFlip _Collusion",
    "fedsim.communication.compression": "Compression Half Int8 NaturalCompression Part QSGD Quantiser RandomK Sign "
    "TopK",
    "fedsim.communication.privacy": "Accountant GaussianNoise Privacy PrivateMean",
    "fedsim.configuration.assemble": "Assembly",
    "fedsim.configuration.choices": "ChoiceSearchPath ChoiceSource Preset Setting",
    "fedsim.configuration.compose": "Composer",
    "fedsim.core.checks": "ConfigError FedsimError Interrupted Overridable PoolLostError SimulationError TaskError",
    "fedsim.core.event_queue": "EventQueue Phase",
    "fedsim.core.files": "_Array _DType _Frame _PlainUnpickler",
    "fedsim.core.log": "Log",
    "fedsim.core.process": "SignalHandler",
    "fedsim.core.randomness": "Draw Randomness",
    "fedsim.core.vectors": "Layout",
    "fedsim.data.dataset": "Dataset Source",
    "fedsim.data.files": "Femnist ImageFolder Leaf NpzFile TableFile",
    "fedsim.data.images": "Cifar10 Cifar100 Embedded Emnist FashionMnist FashionMnistRgb IdxImages Mnist",
    "fedsim.data.packaged": "Adult BreastCancer Digits Flights Mnist5k MovieLens Schools Shuttle Style Temperatures "
    "Watch Writers",
    "fedsim.data.partitions": "AppflClass Dirichlet DisjointSpread DualDirichlet FlwrDatasets Iid LabelTable Natural "
    "Partition Pathological Sampled SampledSpread Shard Size Spread",
    "fedsim.data.public": "PublicData",
    "fedsim.data.shakespeare": "Role ShakespeareRoles",
    "fedsim.devices": "Faults System",
    "fedsim.devices.availability": "Always Availability Bernoulli Charging Cyclic Diurnal LabelCorrelated Markov "
    "Slotted Switching _ContinuousMarkov _SlottedMarkov",
    "fedsim.devices.compute": "BurstyCompute Compute ConstantCompute ExponentialCompute LinearCompute "
    "LognormalCompute NormalCompute UniformCompute",
    "fedsim.devices.network": "ConstantNetwork LognormalNetwork MobileNetwork Network NoNetwork",
    "fedsim.devices.traces": "Switches Trace TraceAvailability TraceCompute TraceNetwork",
    "fedsim.federation": "Federation Reply Task Timer",
    "fedsim.flower.certificates": "NodeKey ServerFiles",
    "fedsim.flower.client_app": "ClientStore Learner OneHolder",
    "fedsim.flower.commands": "Command Commands",
    "fedsim.flower.guard": "Guard IncompleteReply ReplyFilter",
    "fedsim.flower.local": "LocalDeployment Process",
    "fedsim.flower.messages": "ClientOffer DeploymentConfig DeploymentSettings MessageError NodeDescription "
    "PlainRecord TaskReport TaskRequest",
    "fedsim.flower.node_pool": "ClientNode GridChanges InvalidResult NodePool SentTask TaskEnd TooLargeError",
    "fedsim.flower.server_app": "ConnectedClients Deployment MeasuredSpeeds NoStates RemoteTasks UnknownNetwork "
    "WallClockQueue",
    "fedsim.flower.simulated": "App AppFolder FlowerApp _ForwardToFedsim",
    "fedsim.flower.simulated.clients": "AppClients ReplyToMessage",
    "fedsim.flower.simulated.grid": "RunOverError VirtualGrid",
    "fedsim.flower.simulated.models": "AppModels ByteLayout",
    "fedsim.flower.simulated.virtual_time": "AppClock Timeline _Replacement",
    "fedsim.inversion": "Inversion Reconstruction _Update",
    "fedsim.local_rules": "APFL Adversarial Ascent Curriculum Ditto FedRep GrowingBatches PFedMe Pacing PersonalModel "
    "SAM",
    "fedsim.optimizers": "AdaBelief AdamW CosineDecay ExponentialDecay LayerInputs LinearDecay LocalAdagrad MFAC MKOR "
    "Nesterov Optimizer RefinedDecay RexDecay Schedule StepDecay UpdateNorms",
    "fedsim.plots": "FigureType",
    "fedsim.pool": "InlinePool Pool",
    "fedsim.pool.ray": "RayPool TaskGroup Worker WorkerHandle WorkerInfo",
    "fedsim.pool.transport": "Region _Unpickler",
    "fedsim.problems": "LabelledProblem Problem ScheduleOnly",
    "fedsim.problems.classification": "Classification ClientSplit Regression Supervised",
    "fedsim.problems.convex": "Bilinear LeastSquares LinearProblem LogisticRegression PrincipalComponents Quadratic "
    "Questions",
    "fedsim.problems.gaussian_process": "GaussianProcess",
    "fedsim.problems.layers": "Chain ChainLayer GradientWriter LinearLayer ManualLayer ManualSequential _Activation "
    "_Conv2d _Dropout _Flatten _MaxPool2d",
    "fedsim.problems.losses": "CrossEntropy Measure accuracy auc binary huber macro_f1 mean_absolute_error perplexity "
    "r2 squared",
    "fedsim.problems.models": "CharLstm Cnn GeneratedMlp LeNet Logistic Mlp Model ResNet18Gn Transformer _Block "
    "_CharLstm _GeneratedMlp _OwnParameters _Residual _Transformer",
    "fedsim.problems.modules": "FlatModule Sharing SideEffects StackableModule",
    "fedsim.report": "TextTable",
    "fedsim.report.comparison": "Comparison Summary Target Totals",
    "fedsim.runs": "Run",
    "fedsim.runs.checkpoint": "CheckpointError CheckpointFolder CheckpointSchedule NextCheckpoint _Packer _Restorer",
    "fedsim.runs.directory": "InUseError Recorder RunDirectory _Content _LogFile",
    "fedsim.runs.groups": "Interval _Settings",
    "fedsim.runs.tracking": "LiveProgress SweepProgress TensorBoard Tracker TrackerObserver _SweepDisplay",
    "fedsim.simulation": "ClientStates RunState Stop",
    "fedsim.simulation.engine": "ServerProgram Simulation",
    "fedsim.simulation.evaluation": "Evaluation",
    "fedsim.simulation.lifecycle": "Lifecycle",
    "fedsim.simulation.links": "Links Transfer",
    "fedsim.simulation.selection": "ClientCurriculum Fastest Oort PowerOfChoice Selection",
    "fedsim.simulation.tasks": "DispatchArguments LiveTask Preparation Status",
    "fedsim.strategy": "Asynchronous Peers Round Strategy Synchronous",
    "fedsim.sweeps": "GridSweeper",
    "fedsim.sweeps.launcher": "Member ProcessLauncher Running _PipeStream",
    "fedsim.sweeps.members": "Action Index MemberRunner Objective Outcome",
    "fedsim.topology": "Exponential Full Grid Pull Random Ring RisingPull Topology",
    "fedsim.training": "Engine EqualBits Measurements ProblemWithTrainer TaskInput TaskResult Trainer",
    "fedsim.training.batches": "Batch Block StackBatches",
    "fedsim.training.engines": "ClosedForm SingleAsPair Vmapped ZeroGradient _Buffers",
    "fedsim.training.native": "NativeEngine NativeLinear",
    "fedsim.training.trainer": "EngineContext GroupTrainer NativeContext ProblemContext RuleInfo StackContext",
}
"""Classes, and functions that can be settings, by the module that defined them in their first release."""

_FIRST_MODULE = {name: module for module, names in RELEASED.items() for name in names.split()}


def is_fedsim(module: str) -> bool:
    """Return whether a module belongs to fedsim."""
    return module.partition(".")[0] == "fedsim"


def stored_module(value: Any) -> str:
    """Return the module in the stored name of a class or function."""
    module: str = value.__module__
    name = value.__qualname__.partition(".")[0]
    if not is_fedsim(str(module)) or name not in _FIRST_MODULE:
        return module
    released = _attribute(sys.modules.get(_FIRST_MODULE[name]), name) or value
    return _FIRST_MODULE[name] if released.__module__ == module else module  # otherwise only the names are equal


def stored_name(value: Any, separator: str = ".") -> str:
    """Return the stored name of a class or function, with ``separator`` after the module."""
    value = getattr(value, "__dict__", {}).get("stored_as", value)  # see fedsim.retired.strategies
    return f"{stored_module(value)}{separator}{value.__qualname__}"


def find_stored(module: str, name: str) -> Any:
    """Return what is stored under a name, without importing a module; None if it is not loaded.

    Args:
        module: the module of the stored name.
        name: the rest of it, with dots for a class within a class.
    """
    found = _attribute(sys.modules.get(module), name)
    if found is not None or _FIRST_MODULE.get(name.partition(".")[0]) != module:
        return found
    # The old module is not imported, or does not re-export this private name.
    candidates = [_attribute(each, name) for loaded, each in list(sys.modules.items()) if is_fedsim(loaded)]
    return next((each for each in candidates if callable(each) and is_fedsim(str(each.__module__))), None)


def _attribute(owner: Any, name: str) -> Any:
    """Return a dotted attribute, or None. Unlike ``getattr``, this never calls the ``__getattr__`` of a module."""
    for each in name.split("."):
        owner = getattr(owner, "__dict__", {}).get(each)
    return owner
