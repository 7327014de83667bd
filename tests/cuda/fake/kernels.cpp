// Replaces torch's CUDA kernels by its CPU kernels. Allocation, views and plain copies remain
// torch's own CUDA code. On an idle stream a kernel runs at once. Otherwise it is queued if the
// meta device knows the shapes of its results, and else it blocks the host.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/native/ForeachUtils.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/DeviceGuard.h>
#include <c10/cuda/CUDAStream.h>
#include <torch/library.h>

#include <set>

#include "runtime.h"

namespace {
using at::Tensor, c10::DispatchKey, c10::IValue, c10::OperatorHandle, c10::Stack;

// These launch no kernel.
const std::set<std::string> KEPT = {
    "empty", "empty_strided", "resize_", "set_", "is_set_to", "record_stream", "is_pinned",
    "_pin_memory", "_local_scalar_dense", "_efficientzerotensor", "_fused_sdp_choice"};
const std::set<std::string> FUSED_OPTIMIZERS = {
    "aten::_fused_adam_", "aten::_fused_adamw_", "aten::_fused_adagrad_", "aten::_fused_sgd_"};
constexpr uint64_t SEED_STRIDE = 1000003;  // keeps the draws of neighbouring seeds apart
constexpr uint64_t OFFSET_STEP = 4;        // torch accepts only its multiples

cudaStream_t get_stream() {
  return fake::resolve(c10::cuda::getCurrentCUDAStream());
}

// A real GPU would not wait here, so this does not count as a wait of the host.
void drain() {
  TORCH_CHECK(!get_stream()->capture, "fake CUDA: this kernel cannot be captured");
  get_stream()->get_end().wait();
}

// Each dtype has a kernel of its own.
void load(const std::string& name, at::ScalarType dtype) {
  fake::load_kernel(get_stream()->device, name + " " + c10::toString(dtype));
}

void launch(fake::Task kernel) {
  if (get_stream()->is_idle()) {
    return kernel();
  }
  get_stream()->push([kernel = std::move(kernel)] {
    c10::InferenceMode without_autograd;
    kernel();
  });
}

Tensor allocate_like(const Tensor& tensor, c10::Device device) {
  return at::empty_strided(tensor.sizes(), tensor.strides(), tensor.options().device(device));
}

// Return a CPU tensor on the same memory. Like a kernel's pointer, it does not keep that alive.
Tensor alias(const Tensor& tensor) {
  if (tensor.numel() == 0) {
    return allocate_like(tensor, at::kCPU);
  }
  char* data = fake::to_host(tensor.const_data_ptr());
  Tensor result = at::from_blob(data, tensor.sizes(), tensor.strides(), at::dtype(tensor.dtype()));
  result._set_conj(tensor.is_conj());
  result._set_neg(tensor.is_neg());
  auto* storage = result.storage().unsafeGetStorageImpl();  // a kernel may resize its output
  storage->set_allocator(c10::GetAllocator(at::kCPU));
  storage->set_resizable(true);
  return result;
}

// Like a kernel that asks for a mutable pointer, end the sharing of memory with a lazy clone.
Tensor prepare_write(const Tensor& tensor) {
  if (tensor.has_storage()) {
    tensor.storage().mutable_data();
  }
  return tensor;
}

Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  bool is_plain = to.dtype() == from.dtype() && to.sizes() == from.sizes() &&
                  to.is_contiguous() && from.is_contiguous() &&
                  to.is_conj() == from.is_conj() && to.is_neg() == from.is_neg();
  if (is_plain || to.device() != from.device() || from._is_zerotensor()) {
    return at::native::copy_(to, from, non_blocking);
  }
  c10::DeviceGuard guard(to.device());
  load("aten::copy_", to.scalar_type());
  launch([target = alias(prepare_write(to)), source = alias(from).expand(to.sizes())] { target.copy_(source); });
  return to;
}

IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor() && value.toTensor().defined()) {
    return change(value.toTensor());
  }
  if (!value.isTensorList() && !value.isOptionalTensorList()) {
    return value;
  }
  c10::impl::GenericList list(value.toList().elementType());
  for (const IValue& each : value.toListRef()) {
    list.push_back(map_tensors(each, change));
  }
  return list;
}

void call_cpu_kernel(const OperatorHandle& op, Stack* stack) {
  TORCH_CHECK_NOT_IMPLEMENTED(op.hasComputedKernelForDispatchKey(DispatchKey::CPU),
                              "fake CUDA: no kernel for ", op.schema().name());
  op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
}

// One call of an operator, with CPU aliases in place of its CUDA tensors.
class KernelCall {
 public:
  KernelCall(const OperatorHandle& op, Stack given) : op(op), arguments(std::move(given)) {
    for (size_t index = 0; index < arguments.size(); ++index) {
      const c10::AliasInfo* info = op.schema().arguments()[index].alias_info();
      if (info && info->isWrite()) {
        map_tensors(arguments[index], prepare_write);
      }
    }
    for (IValue& argument : arguments) {
      if (argument.isDevice()) {
        device = argument.toDevice();
        argument = c10::Device(at::kCPU);
      }
      bool are_indices = argument.isOptionalTensorList();
      argument = map_tensors(argument, [&](const Tensor& tensor) {
        return tensor.is_cpu() && (are_indices || tensor.dim() == 0) ? tensor : add_operand(tensor);
      });
    }
  }

  Stack run() {
    c10::DeviceGuard guard(device.value());
    load(op.schema().name(), operands.empty() ? at::kFloat : operands[0].cuda.scalar_type());
    if (auto index = op.schema().argumentIndexWithName("generator")) {
      arguments[*index] = derive_generator(arguments[*index]);
    }
    if (!get_stream()->is_idle() && !fake::read_number("CUDA_LAUNCH_BLOCKING", 0)) {
      if (auto shapes = infer_results()) {
        return run_later(*shapes);
      }
    }
    return run_now();
  }

 private:
  struct Operand {
    Tensor cuda;
    Tensor cpu;
    Tensor meta;
  };

  OperatorHandle op;
  Stack arguments;
  std::deque<Operand> operands;
  std::unordered_map<c10::TensorImpl*, Operand*> by_tensor;  // any of the three
  std::optional<c10::Device> device;

  Operand* find(const Tensor& tensor) {
    auto found = by_tensor.find(tensor.unsafeGetTensorImpl());
    return found == by_tensor.end() ? nullptr : found->second;
  }

  Tensor add_operand(const Tensor& tensor) {
    TORCH_CHECK(tensor.is_cuda() && device.value_or(tensor.device()) == tensor.device(),
                "Expected all tensors to be on the same device, in ", op.schema().name());
    device = tensor.device();
    if (!find(tensor)) {
      Operand& added = operands.emplace_back(Operand{tensor, alias(tensor)});
      by_tensor[added.cuda.unsafeGetTensorImpl()] = &added;
      by_tensor[added.cpu.unsafeGetTensorImpl()] = &added;
    }
    return find(tensor)->cpu;
  }

  // The draws depend only on the state of the CUDA generator, so that restoring it repeats them.
  at::Generator derive_generator(const IValue& given) {
    at::Generator generator =
        given.isNone() ? at::globalContext().defaultGenerator(*device) : given.toGenerator();
    uint64_t offset = generator.get_offset();
    generator.set_offset(offset + OFFSET_STEP);
    return at::detail::createCPUGenerator(generator.current_seed() * SEED_STRIDE + offset);
  }

  // Return the results as meta tensors, unless only the kernel itself can tell their shapes.
  std::optional<Stack> infer_results() {
    if (op.hasTag(at::Tag::dynamic_output_shape) || op.hasTag(at::Tag::data_dependent_output)) {
      return std::nullopt;
    }
    // Its CPU kernel may leave offset2bag empty, unlike its meta kernel. The backward pass would
    // then read indices that nothing has written.
    if (op.schema().name() == "aten::_embedding_bag") {
      return std::nullopt;
    }
    if (op.schema().returns().empty()) {
      return Stack();
    }
    for (Operand& operand : operands) {
      operand.meta = allocate_like(operand.cpu, at::kMeta);
      by_tensor[operand.meta.unsafeGetTensorImpl()] = &operand;
    }
    Stack stack;
    for (const IValue& argument : arguments) {
      if (argument.isDevice() || argument.isGenerator()) {
        return std::nullopt;
      }
      stack.push_back(map_tensors(argument, [&](const Tensor& tensor) {
        return find(tensor) ? find(tensor)->meta : tensor;
      }));
    }
    try {
      op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::Meta), &stack);
    } catch (const std::exception&) {
      return std::nullopt;  // if the arguments are wrong, the CPU kernel says so
    }
    bool is_known = true;
    for (Operand& operand : operands) {
      is_known &= operand.meta.sizes() == operand.cuda.sizes();
    }
    for (const IValue& each : stack) {
      is_known &= each.isTensor() && (!each.toTensor().defined() || each.toTensor().is_meta());
    }
    return is_known ? std::optional(stack) : std::nullopt;
  }

  Stack run_later(Stack results) {
    // The host may change its own tensors after the launch. And freeing one that Python knows takes
    // the GIL, which a thread may hold while it waits for the stream.
    for (IValue& argument : arguments) {
      argument = map_tensors(argument, [&](const Tensor& tensor) {
        if (find(tensor)) {
          return tensor;
        }
        Tensor copy = tensor.clone();
        if (tensor.unsafeGetTensorImpl()->is_wrapped_number()) {
          copy.unsafeGetTensorImpl()->set_wrapped_number(true);
        }
        return copy;
      });
    }
    std::vector<Tensor> targets(results.size());
    for (size_t i = 0; i < results.size(); i++) {
      results[i] = map_tensors(results[i], [&](const Tensor& meta) {
        if (Operand* operand = find(meta)) {
          return operand->cuda;
        }
        Tensor result = allocate_like(meta, *device);
        targets[i] = alias(result);
        return result;
      });
    }
    launch([op = op, arguments = arguments, targets] {
      Stack stack = arguments;
      call_cpu_kernel(op, &stack);
      for (size_t i = 0; i < targets.size(); i++) {
        if (targets[i].numel() > 0 && stack[i].toTensor().numel() > 0) {
          targets[i].copy_(stack[i].toTensor());
        }
      }
    });
    return results;
  }

  Stack run_now() {
    drain();
    Stack stack = std::move(arguments);
    call_cpu_kernel(op, &stack);
    for (auto& [cuda, cpu, meta] : operands) {
      if (cuda.sizes() != cpu.sizes() || cuda.strides() != cpu.strides()) {  // a resized output
        Tensor values = cpu.clone();
        fill(cuda.resize_(cpu.sizes()), values);
      }
    }
    for (IValue& result : stack) {
      result = map_tensors(result, [&](const Tensor& tensor) {
        if (Operand* operand = find(tensor)) {
          return operand->cuda;
        }
        Tensor dense = tensor.is_non_overlapping_and_dense() ? tensor : tensor.contiguous();
        return fill(allocate_like(dense, *device), dense);
      });
    }
    return stack;
  }

  static Tensor fill(const Tensor& allocated, const Tensor& values) {
    drain();  // another thread may just have queued the last use of this memory
    alias(allocated).copy_(values);
    return allocated;
  }
};

// CUDA's fused optimizers walk through the memory of a parameter, its gradient and its state side
// by side, and read all scalars but the learning rate on the device. The CPU's check neither.
void check_fused_optimizer(const OperatorHandle& op, c10::ArrayRef<IValue> arguments) {
  std::vector<std::vector<Tensor>> lists;
  for (size_t i = 0; i < arguments.size(); i++) {
    const std::string& name = op.schema().arguments()[i].name();
    map_tensors(arguments[i], [&](const Tensor& tensor) {
      TORCH_CHECK(tensor.is_cuda() || name == "lr",
                  "Expected all tensors to be on the same device, but got ", name, " is on cpu, in ",
                  op.schema().name());
      return tensor;
    });
    if (arguments[i].isTensorList() && name != "state_steps" && !arguments[i].toListRef().empty()) {
      lists.push_back(arguments[i].toTensorVector());
      TORCH_CHECK(lists.back().size() == lists[0].size(), name, " has another length than params");
    }
  }
  std::vector<at::TensorList> views(lists.begin(), lists.end());
  TORCH_CHECK(views.empty() || at::native::check_fast_path_restrictions(views),
              "params, grads and state must have same dtype, device, and layout, in ",
              op.schema().name());
}

void run_kernel(const OperatorHandle& op, Stack* stack) {
  if (FUSED_OPTIMIZERS.contains(op.schema().name())) {
    check_fused_optimizer(op, torch::jit::last(*stack, op.schema().arguments().size()));
  }
  KernelCall call(op, torch::jit::pop(*stack, op.schema().arguments().size()));
  for (IValue& result : call.run()) {
    stack->push_back(std::move(result));
  }
}

bool is_view(const OperatorHandle& op) {
  const auto& results = op.schema().returns();
  return !results.empty() && results[0].alias_info() && !results[0].alias_info()->isWrite();
}

struct IgnoreWarnings : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};
}  // namespace

extern "C" void replace_kernels() {
  using torch::CppFunction, torch::Library;
  IgnoreWarnings handler;  // torch warns about overridden kernels
  c10::WarningUtils::WarningHandlerGuard guard(&handler);
  auto& library = *new Library(Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
  for (const auto& full : c10::Dispatcher::singleton().getAllOpNames()) {
    auto op = c10::Dispatcher::singleton().findSchema(full);
    if (!op || !full.name.starts_with("aten::")) {
      continue;
    }
    std::string name = full.name.substr(strlen("aten::"));
    if (!op->hasKernelForDispatchKey(DispatchKey::CUDA) || KEPT.contains(name) || is_view(*op)) {
      continue;
    }
    // A composite kernel only calls other operators, so it can take CUDA tensors. Dropout must
    // take them, to draw from the CUDA generator.
    bool is_composite = !op->hasKernelForDispatchKey(DispatchKey::CPU) || name == "native_dropout";
    library.impl(toString(full).c_str(),
                 is_composite ? CppFunction::makeFromBoxedFunction<call_cpu_kernel>()
                              : CppFunction::makeFromBoxedFunction<run_kernel>());
  }
  library.impl("copy_", TORCH_FN(copy));
}
