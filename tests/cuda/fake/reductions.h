// NCCL's arithmetic. Values are combined in the order of the ranks, and rounded at each step.
#pragma once
#include <c10/util/BFloat16.h>
#include <c10/util/Half.h>
#include <nccl.h>

#include <algorithm>

namespace fake {
constexpr int PREMULTIPLIED_SUM = ncclNumOps;

template <class T>
T combine(int op, T left, T right) {
  switch (op) {
    case ncclProd:
      return left * right;
    case ncclMax:
      return std::max(left, right);
    case ncclMin:
      return std::min(left, right);
    default:
      return left + right;
  }
}

// Reduce the `ranks` rows of `data` into the first.
template <class T>
void reduce(void* data, size_t count, int ranks, int op, const void* scalar) {
  // For an average, NCCL scales floats before the sum, and divides integers after it.
  bool scales = op == ncclAvg && !std::is_integral_v<T>;
  bool divides = op == ncclAvg && std::is_integral_v<T>;
  T factor = op == PREMULTIPLIED_SUM ? *(const T*)scalar : T(scales ? 1.0 / ranks : 1.0);
  T* values = (T*)data;
  for (size_t i = 0; i < count; i++) {
    T result = values[i] * factor;
    for (int rank = 1; rank < ranks; rank++) {
      result = combine<T>(op, result, values[rank * count + i] * factor);
    }
    values[i] = divides ? T(result / ranks) : result;
  }
}

struct DataType {
  size_t bytes;
  decltype(&fake::reduce<float>) reduce;
};

template <class T>
constexpr DataType TYPE = {sizeof(T), reduce<T>};
constexpr DataType FLOAT8 = {1, nullptr};  // an A100 cannot reduce it

// In the order of ncclDataType_t.
constexpr DataType TYPES[] = {
    TYPE<int8_t>,    TYPE<uint8_t>, TYPE<int32_t>, TYPE<uint32_t>, TYPE<int64_t>, TYPE<uint64_t>,
    TYPE<c10::Half>, TYPE<float>,   TYPE<double>,  TYPE<c10::BFloat16>, FLOAT8, FLOAT8};
}  // namespace fake
