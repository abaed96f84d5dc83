//! Selects a device, and converts all failures of wgpu to a [`Fallback`].

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use flotilla_index::DeviceStats;
use parking_lot::Mutex;
use wgpu::{Buffer, BufferUsages, CommandEncoder, DeviceType};

use crate::fallback::Fallback;
use crate::kernels::{self, Kernels, Shaders};

/// A device that needs longer for one submission counts as lost.
const TIMEOUT: Duration = Duration::from_secs(3);
/// A software device shares the processor with all other work.
const SOFTWARE_TIMEOUT: Duration = Duration::from_secs(300);
/// An allocation fails if all programs together would then use more than this share of the memory that the
/// driver grants, in percent.
const MEMORY_PERCENT_MAX: u8 = 80;
/// A larger page would not be faster, and would be harder to place.
const PAGE_BYTES_MAX: u64 = 1 << 30;
const STAGING_BYTES: usize = 4 << 20;

/// An open device with its kernels.
#[derive(Debug)]
pub(crate) struct Driver {
    pub name: String,
    pub device: wgpu::Device,
    pub queue: wgpu::Queue,
    pub kernels: Kernels,
    pub timeout: Duration,
    pub page_bytes_max: u64,
    /// Whether the device has its own memory, and refuses an allocation if too little of it is free.
    pub limits_memory: bool,
    pub stats: Mutex<DeviceStats>,
    /// All uploads pass through this buffer, which is mapped between them. `Queue::write_buffer` would
    /// allocate one for each, and would lose the device whenever other programs have filled its memory.
    staging: Mutex<Buffer>,
    /// The first permanent failure. wgpu reports most errors to a callback.
    failure: Arc<OnceLock<Fallback>>,
}

/// Runs calls of wgpu, which panics if a device is lost during a wait.
pub(crate) fn catch_panic<T>(calls: impl FnOnce() -> Result<T, Fallback>) -> Result<T, Fallback> {
    catch_unwind(AssertUnwindSafe(calls)).unwrap_or_else(|panic| {
        Err(Fallback::lost(panic.downcast_ref::<String>().map_or("a call panicked", String::as_str)))
    })
}

/// Returns the position of the first device with `name` in its name, or of the best hardware.
pub(crate) fn choose(devices: &[(String, DeviceType)], name: Option<&str>) -> Result<usize, Fallback> {
    let Some(name) = name else {
        return [DeviceType::DiscreteGpu, DeviceType::IntegratedGpu, DeviceType::VirtualGpu]
            .iter()
            .find_map(|wanted| devices.iter().position(|(_, kind)| kind == wanted))
            .ok_or(Fallback::NoDevice);
    };
    let found: Vec<String> = devices.iter().map(|(name, _)| name.clone()).collect();
    let position = found.iter().position(|other| other.to_lowercase().contains(&name.to_lowercase()));
    position.ok_or_else(|| Fallback::UnknownName { name: name.to_owned(), found })
}

fn find_adapter(name: Option<&str>) -> Result<wgpu::Adapter, Fallback> {
    // Listing the devices loads all drivers, which costs time and memory even without a GPU.
    if name.is_none() && !flotilla_platform::process::may_have_gpu() {
        return Err(Fallback::NoDevice);
    }
    let instance = wgpu::Instance::new(wgpu::InstanceDescriptor {
        flags: wgpu::InstanceFlags::empty(),
        memory_budget_thresholds: wgpu::MemoryBudgetThresholds {
            for_resource_creation: Some(MEMORY_PERCENT_MAX),
            for_device_loss: None,
        },
        ..wgpu::InstanceDescriptor::new_without_display_handle()
    });
    let mut adapters = pollster::block_on(instance.enumerate_adapters(wgpu::Backends::PRIMARY));
    let devices = adapters.iter().map(wgpu::Adapter::get_info).map(|info| (info.name, info.device_type));
    let position = choose(&devices.collect::<Vec<_>>(), name)?;
    Ok(adapters.swap_remove(position))
}

fn watch_failures(device: &wgpu::Device) -> Arc<OnceLock<Fallback>> {
    let failure = Arc::new(OnceLock::new());
    let on_error = failure.clone();
    device.on_uncaptured_error(Arc::new(move |error| {
        on_error.get_or_init(|| match error {
            wgpu::Error::OutOfMemory { .. } => Fallback::OutOfMemory,
            other => Fallback::lost(other),
        });
    }));
    let on_loss = failure.clone();
    device.set_device_lost_callback(move |reason, message| {
        on_loss.get_or_init(|| Fallback::lost(format!("{reason:?} {message}")));
    });
    failure
}

impl Driver {
    pub fn open(name: Option<&str>, shaders: Shaders<'_>) -> Result<Driver, Fallback> {
        let adapter = find_adapter(name)?;
        let info = adapter.get_info();
        let limits = adapter.limits();
        let page_bytes_max =
            PAGE_BYTES_MAX.min(limits.max_storage_buffer_binding_size).min(limits.max_buffer_size);
        let mut descriptor = wgpu::DeviceDescriptor {
            memory_hints: wgpu::MemoryHints::MemoryUsage,
            required_limits: limits,
            ..Default::default()
        };
        if let Some(features) = (shaders.matrix_features)(&adapter) {
            descriptor.required_features = features;
            descriptor.experimental_features = kernels::experimental_features();
        }
        let (device, queue) =
            pollster::block_on(adapter.request_device(&descriptor)).map_err(Fallback::lost)?;
        let failure = watch_failures(&device);
        let staging = device.create_buffer(&wgpu::BufferDescriptor {
            label: None,
            size: STAGING_BYTES as u64,
            usage: BufferUsages::MAP_WRITE | BufferUsages::COPY_SRC,
            mapped_at_creation: true,
        });
        let driver = Driver {
            staging: Mutex::new(staging),
            name: info.name,
            kernels: Kernels::compile(&device, shaders),
            timeout: if info.device_type == DeviceType::Cpu { SOFTWARE_TIMEOUT } else { TIMEOUT },
            page_bytes_max,
            limits_memory: info.device_type == DeviceType::DiscreteGpu
                && info.backend != wgpu::Backend::Metal,
            stats: Mutex::default(),
            device,
            queue,
            failure,
        };
        driver.check().map(|()| driver)
    }

    /// Makes [`Driver::check`] fail from now on, if the fallback is permanent.
    pub fn record(&self, fallback: &Fallback) {
        if fallback.is_permanent() {
            self.failure.get_or_init(|| fallback.clone());
        }
    }

    pub fn check(&self) -> Result<(), Fallback> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Returns a buffer of zeros. A lack of memory does not harm the device.
    pub fn allocate(&self, size: u64, usage: BufferUsages) -> Result<Buffer, Fallback> {
        let scope = self.device.push_error_scope(wgpu::ErrorFilter::OutOfMemory);
        let descriptor = wgpu::BufferDescriptor { label: None, size, usage, mapped_at_creation: false };
        let buffer = self.device.create_buffer(&descriptor);
        let error = pollster::block_on(scope.pop());
        self.check()?;
        error.map_or(Ok(buffer), |_| Err(Fallback::OverBudget))
    }

    /// Writes a buffer. If that fails, so does [`Driver::check`] from then on.
    pub fn upload(&self, buffer: &Buffer, offset: u64, bytes: &[u8]) {
        let mut pieces = (offset..).step_by(STAGING_BYTES).zip(bytes.chunks(STAGING_BYTES));
        let result = catch_panic(|| pieces.try_for_each(|(at, piece)| self.submit(buffer, at, piece, None)));
        result.err().inspect(|fallback| self.record(fallback));
    }

    /// Returns the bindings of `job.wgsl`, from buffers with an offset and a size in bytes.
    pub fn bind(&self, parts: [(&Buffer, usize, usize); 4]) -> wgpu::BindGroup {
        let entries = (0..).zip(parts).map(|(binding, (buffer, offset, size))| {
            let part = wgpu::BufferBinding {
                buffer,
                offset: offset as u64,
                size: wgpu::BufferSize::new(size as u64),
            };
            wgpu::BindGroupEntry { binding, resource: wgpu::BindingResource::Buffer(part) }
        });
        self.device.create_bind_group(&wgpu::BindGroupDescriptor {
            label: None,
            layout: &self.kernels.layout,
            entries: &entries.collect::<Vec<_>>(),
        })
    }

    /// Writes `input` to the start of `target`, runs the commands, and returns the first `bytes` of
    /// `readback`. It usually submits and waits once.
    pub fn run(
        &self,
        target: &Buffer,
        input: &[u8],
        mut commands: CommandEncoder,
        readback: &Buffer,
        bytes: u64,
    ) -> Result<Arc<[u32]>, Fallback> {
        let (first, rest) = input.split_at(input.len().min(STAGING_BYTES));
        self.upload(target, first.len() as u64, rest);
        let mapped = Mapping::after(&mut commands, readback, wgpu::MapMode::Read, bytes);
        self.submit(target, 0, first, Some(commands))?;
        mapped.wait(self.timeout)?;
        let view = readback.get_mapped_range(..bytes).map_err(Fallback::lost)?;
        let words = view.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word)).collect();
        drop(view);
        readback.unmap();
        Ok(words)
    }

    /// Writes up to [`STAGING_BYTES`] to a buffer, runs further commands, and waits for both.
    fn submit(
        &self,
        target: &Buffer,
        offset: u64,
        bytes: &[u8],
        further: Option<CommandEncoder>,
    ) -> Result<(), Fallback> {
        let staging = self.staging.lock();
        self.check()?;
        let len = bytes.len() as u64;
        staging.get_mapped_range_mut(..len).map_err(Fallback::lost)?.copy_from_slice(bytes);
        staging.unmap();
        let mut copy = self.device.create_command_encoder(&Default::default());
        copy.copy_buffer_to_buffer(&staging, 0, target, offset, len);
        let mapped = Mapping::after(&mut copy, &staging, wgpu::MapMode::Write, staging.size());
        let submission_index =
            self.queue.submit([copy].into_iter().chain(further).map(CommandEncoder::finish));
        self.check()?;
        let wait = wgpu::PollType::Wait { submission_index, timeout: Some(self.timeout) };
        // The next thread must not use the buffer after a failure.
        let result = self.device.poll(wait).map_err(Fallback::lost).and_then(|_| self.check());
        result.and_then(|()| mapped.wait(self.timeout)).inspect_err(|fallback| self.record(fallback))
    }
}

/// A request to map a buffer.
struct Mapping(mpsc::Receiver<Result<(), wgpu::BufferAsyncError>>);

impl Mapping {
    /// Requests the first `bytes` of the buffer for the time when the commands have run.
    fn after(commands: &mut CommandEncoder, buffer: &Buffer, mode: wgpu::MapMode, bytes: u64) -> Mapping {
        let (sender, receiver) = mpsc::sync_channel(1);
        commands.map_buffer_on_submit(buffer, mode, ..bytes, move |result| {
            // The receiver is dropped after a timeout.
            let _ = sender.send(result);
        });
        Mapping(receiver)
    }

    fn wait(self, timeout: Duration) -> Result<(), Fallback> {
        self.0.recv_timeout(timeout).map_err(Fallback::lost)?.map_err(Fallback::lost)
    }
}
