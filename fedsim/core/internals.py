"""The private names of torch that fedsim uses, by the module or class that has them.

They are used in place, because many are attributes in inner loops. A test fails if torch lacks one of them, or if the
source uses one that is not listed. After an upgrade of torch, search the source for the name that it reports.
"""

NAMES = {
    "torch": "_fused_adamw_ _jit_internal _tensor _pack_padded_sequence",
    "torch._C": "_ExcludeDispatchKeyGuard _IncludeDispatchKeyGuard DispatchKeySet _parse_dispatch_key "
    "_jit_get_all_schemas _len_torch_dispatch_stack _len_torch_function_stack _VariableFunctions _nn _fft _linalg "
    "_special _are_functorch_transforms_active _has_storage",
    "torch._C._autograd": "_profiler_enabled _top_saved_tensors_default_hooks",
    "torch.Tensor": "_version _backward_hooks _post_accumulate_grad_hooks",
    "torch.autograd.grad_mode": "_unsafe_preserve_version_counter",
    "torch.nn.Module": "_parameters _buffers _modules _forward_hooks _forward_pre_hooks _backward_hooks "
    "_backward_pre_hooks _call_impl _wrapped_call_impl _compiled_call_impl",
    "torch.nn.Conv2d": "_conv_forward _reversed_padding_repeated_twice",
    "torch.nn.modules.batchnorm": "_BatchNorm",
    "torch.nn.modules.dropout": "_DropoutNd",
    "torch.nn.modules.module": "_global_forward_hooks _global_forward_pre_hooks _global_backward_hooks "
    "_global_backward_pre_hooks _global_forward_hooks_with_kwargs _global_forward_hooks_always_called "
    "_global_is_full_backward_hook",
    "torch.ops.aten": "_trilinear _grouped_mm",
    "torch.utils": "_contextlib",
    "torch.utils._python_dispatch": "TorchDispatchMode",
    "torch.utils._python_dispatch.TorchDispatchMode": "_should_skip_dynamo",
    "torch.utils._pytree": "tree_leaves tree_map tree_map_only",
}
