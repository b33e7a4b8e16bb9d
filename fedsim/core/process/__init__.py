"""The running process: its cores and memory, its garbage collector, its signals, and its arithmetic."""

from fedsim.core.process.memory import (
    HeapGaps,
    keep_freed_memory,
    keep_freed_vectors,
    rare_garbage_collection,
    return_freed_memory,
)
from fedsim.core.process.resources import cores, peak_memory, total_memory, usable_memory
from fedsim.core.process.rounding import arithmetic
from fedsim.core.process.signals import (
    SignalHandler,
    ending_signals,
    interruptible,
    print_signal_help,
    release_terminal,
)

__all__ = [
    "HeapGaps",
    "SignalHandler",
    "arithmetic",
    "cores",
    "ending_signals",
    "interruptible",
    "keep_freed_memory",
    "keep_freed_vectors",
    "peak_memory",
    "print_signal_help",
    "rare_garbage_collection",
    "release_terminal",
    "return_freed_memory",
    "total_memory",
    "usable_memory",
]
