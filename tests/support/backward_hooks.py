"""The ways in which a script runs its own code when the backward pass reaches a module.

Each takes the module and a function without arguments, and returns a removable handle.
"""

import torch


def _ignore_result(call):
    def hook(*_):
        call()

    return hook


def module_hook(module, call):
    return module.register_full_backward_hook(_ignore_result(call))


def module_pre_hook(module, call):
    return module.register_full_backward_pre_hook(_ignore_result(call))


def global_hook(module, call):
    def hook(each, *_):
        if each is module:
            call()

    return torch.nn.modules.module.register_module_full_backward_hook(hook)


def _on_output(module, register):
    def hook(module, inputs, output):
        register(output)

    return module.register_forward_hook(hook)


def tensor_hook(module, call):
    return _on_output(module, lambda output: output.register_hook(_ignore_result(call)))


def node_hook(module, call):
    return _on_output(module, lambda output: output.grad_fn.register_hook(_ignore_result(call)))


def accumulation_hook(module, call):
    return module.weight.register_post_accumulate_grad_hook(_ignore_result(call))


def autograd_function(module, call):
    class Call(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x.clone()

        @staticmethod
        def backward(ctx, grad):
            call()
            return grad

    return module.register_forward_hook(lambda module, inputs, output: Call.apply(output))


HOOKS = (
    module_hook,
    module_pre_hook,
    tensor_hook,
    accumulation_hook,
    node_hook,
    autograd_function,
    global_hook,
)
