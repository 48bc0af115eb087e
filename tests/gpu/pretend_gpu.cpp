// Teaches torch the device in PRETEND_GPU, such as `cuda:0`: hooks, a device guard, and an allocator
// that counts. The tensors are ordinary ones whose bytes lie in main memory. pretend_gpu.py supplies the kernels.
#include <ATen/core/Tensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/MPSHooksInterface.h>
#include <ATen/detail/XPUHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <atomic>
#include <cstring>
#include <utility>

namespace {
const c10::Device card(std::getenv("PRETEND_GPU"));
thread_local c10::DeviceIndex current = 0;
}  // namespace

extern "C" {
std::atomic<int64_t> card_used, card_peak, card_limit;  // bytes; limit 0: none
int card_current() { return current; }
void card_set_current(int index) { current = index; }
}

namespace {
struct Memory final : c10::Allocator {
  struct Block { c10::DataPtr bytes; int64_t size; };
  c10::DataPtr allocate(size_t size) override {
    TORCH_CHECK_WITH(OutOfMemoryError, !card_limit || card_used + int64_t(size) <= card_limit,
                     "CUDA out of memory. Tried to allocate ", size, " bytes; ", card_used.load(), " are in use.");
    card_peak = std::max(card_peak.load(), card_used += size);
    auto* block = new Block{c10::GetCPUAllocator()->allocate(size), int64_t(size)};
    return {block->bytes.get(), block, [](void* b) { card_used -= ((Block*)b)->size; delete (Block*)b; }, card};
  }
  void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
} memory;

template <c10::DeviceType type>
struct Guard final : c10::impl::NoOpDeviceGuardImpl<type> {
  c10::Device exchangeDevice(c10::Device next) const override { return {type, std::exchange(current, next.index())}; }
  c10::Device getDevice() const override { return {type, current}; }
  void setDevice(c10::Device next) const override { current = next.index(); }
  void uncheckedSetDevice(c10::Device next) const noexcept override { current = next.index(); }
  c10::DeviceIndex deviceCount() const noexcept override { return card.index() + 1; }
  c10::Stream getStream(c10::Device) const noexcept override { return c10::Stream(c10::Stream::DEFAULT, card); }
  c10::Stream getDefaultStream(c10::Device) const override { return getStream(card); }
  c10::Stream exchangeStream(c10::Stream) const noexcept override { return getStream(card); }
  void record(void**, const c10::Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  void synchronizeDevice(c10::DeviceIndex) const override {}
};

const bool is_registered = [] {
  using Interface = c10::impl::DeviceGuardImplInterface;
  Interface* guard = new Guard<c10::kCUDA>;
  if (card.is_mps()) guard = new Guard<c10::kMPS>;
  if (card.is_xpu()) guard = new Guard<c10::kXPU>;
  c10::impl::DeviceGuardImplRegistrar(card.type(), guard);
  c10::SetAllocator(card.type(), &memory);
  return true;
}();

at::Tensor like(const at::Tensor& t, c10::Storage storage, c10::DispatchKey key) {
  auto made = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(key), t.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(t.sizes(), t.strides(), t.storage_offset());
  return made;
}

at::Tensor on_host(const at::Tensor& t) {  // the same bytes as a CPU tensor, valid while `t` lives
  c10::DataPtr bytes(t.storage().mutable_data(), c10::Device(c10::kCPU));
  return like(t, c10::Storage({}, t.storage().nbytes(), std::move(bytes)), c10::DispatchKey::CPU);
}

at::Tensor to_card(const at::Tensor& t) {  // a copy
  c10::Storage storage({}, t.storage().nbytes(), &memory, true);
  std::memcpy(storage.mutable_data(), t.storage().data(), storage.nbytes());
  return like(t, std::move(storage), c10::computeDispatchKey({}, {}, card));
}
}  // namespace

namespace at {
#define COMMON(Name, is_it)                                                                    \
  template <class... Args> Name(Args...) {}                                                    \
  void init() const override {}                                                                \
  bool isBuilt() const override { return is_it; }                                              \
  bool isAvailable() const override { return is_it; }                                          \
  bool hasPrimaryContext(DeviceIndex) const override { return true; }                          \
  bool isPinnedPtr(const void*) const override { return false; }                               \
  DeviceIndex deviceCount() const override { return is_it ? card.index() + 1 : 0; }            \
  Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
#define HOOKS(Kind, is_it)                                                                     \
  struct Kind##Hooks : Kind##HooksInterface {                                                  \
    COMMON(Kind##Hooks, is_it)                                                                 \
    bool has##Kind() const override { return is_it; }                                          \
  };
HOOKS(CUDA, card.is_cuda())
HOOKS(MPS, card.is_mps())
HOOKS(XPU, card.is_xpu())
REGISTER_XPU_HOOKS(XPUHooks);
C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, c10::REGISTRY_PREFERRED, CUDAHooks)
REGISTER_MPS_HOOKS(MPSHooks);
}  // namespace at

TORCH_LIBRARY(card, m) {
  m.def("on_host", on_host);
  m.def("to_card", to_card);
}
