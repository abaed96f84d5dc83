//! Selects a device, compiles the kernels, and converts all failures of wgpu to a [`Fallback`].

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use flotilla_index::PackedMetric;
use wgpu::{Buffer, CommandEncoder, ComputePipeline, DeviceType};

use crate::fallback::Fallback;
use crate::metric::{Format, Metric};

/// A device that needs longer for one submission counts as lost.
const TIMEOUT: Duration = Duration::from_secs(3);
/// A software device shares the processor with all other work.
const SOFTWARE_TIMEOUT: Duration = Duration::from_secs(300);

/// The source code of the kernels.
#[derive(Clone, Copy)]
pub(crate) struct Shaders<'a> {
    pub distances: &'a str,
    pub select: &'a str,
    pub product: &'a str,
}

pub(crate) const SHADERS: Shaders<'static> = Shaders {
    distances: concat!(include_str!("shaders/batch.wgsl"), include_str!("shaders/distances.wgsl")),
    select: concat!(include_str!("shaders/batch.wgsl"), include_str!("shaders/select.wgsl")),
    product: include_str!("shaders/product.wgsl"),
};

/// An open device with its kernels. It uses only the features and limits that WebGPU guarantees.
#[derive(Debug)]
pub(crate) struct Driver {
    pub name: String,
    pub device: wgpu::Device,
    pub queue: wgpu::Queue,
    pub timeout: Duration,
    /// The first permanent failure. wgpu reports most errors to a callback.
    failure: Arc<OnceLock<Fallback>>,
    /// By format, for products and for differences.
    distances: [[ComputePipeline; 2]; 3],
    pub count: ComputePipeline,
    pub narrow: ComputePipeline,
    pub gather: ComputePipeline,
    pub product: ComputePipeline,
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

fn compile(
    device: &wgpu::Device,
    module: &wgpu::ShaderModule,
    entry: &str,
    constants: &[(&str, f64)],
) -> ComputePipeline {
    device.create_compute_pipeline(&wgpu::ComputePipelineDescriptor {
        label: Some(entry),
        layout: None,
        module,
        entry_point: Some(entry),
        // The kernels write their tiles before they read them.
        compilation_options: wgpu::PipelineCompilationOptions {
            constants,
            zero_initialize_workgroup_memory: false,
        },
        cache: None,
    })
}

impl Driver {
    pub fn open(name: Option<&str>, shaders: Shaders<'_>) -> Result<Driver, Fallback> {
        let adapter = find_adapter(name)?;
        let info = adapter.get_info();
        let descriptor =
            wgpu::DeviceDescriptor { memory_hints: wgpu::MemoryHints::MemoryUsage, ..Default::default() };
        let (device, queue) =
            pollster::block_on(adapter.request_device(&descriptor)).map_err(Fallback::lost)?;
        let failure = watch_failures(&device);
        let [distances, select, product] = [shaders.distances, shaders.select, shaders.product].map(|text| {
            let source = wgpu::ShaderSource::Wgsl(text.into());
            device.create_shader_module(wgpu::ShaderModuleDescriptor { label: None, source })
        });
        let distances = Format::ALL.map(|format| {
            [0.0, 1.0].map(|is_euclidean| {
                let constants =
                    [("VALUES_PER_WORD", format.values_per_word() as f64), ("IS_EUCLIDEAN", is_euclidean)];
                compile(&device, &distances, "distances", &constants)
            })
        });
        let driver = Driver {
            name: info.name,
            timeout: if info.device_type == DeviceType::Cpu { SOFTWARE_TIMEOUT } else { TIMEOUT },
            distances,
            count: compile(&device, &select, "count", &[]),
            narrow: compile(&device, &select, "narrow", &[]),
            gather: compile(&device, &select, "gather", &[]),
            product: compile(&device, &product, "product", &[]),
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

    pub fn distances(&self, metric: Metric) -> &ComputePipeline {
        &self.distances[metric.format as usize][usize::from(metric.function == PackedMetric::Euclidean)]
    }

    pub fn commands(&self) -> CommandEncoder {
        self.device.create_command_encoder(&Default::default())
    }

    /// Records a call of a kernel. The position of a buffer is the number of its binding.
    pub fn dispatch(
        &self,
        commands: &mut CommandEncoder,
        kernel: &ComputePipeline,
        buffers: &[&Buffer],
        groups: [usize; 2],
    ) {
        let entries = (0..)
            .zip(buffers)
            .map(|(binding, buffer)| wgpu::BindGroupEntry { binding, resource: buffer.as_entire_binding() });
        let bindings = self.device.create_bind_group(&wgpu::BindGroupDescriptor {
            label: None,
            layout: &kernel.get_bind_group_layout(0),
            entries: &entries.collect::<Vec<_>>(),
        });
        let mut pass = commands.begin_compute_pass(&Default::default());
        pass.set_pipeline(kernel);
        pass.set_bind_group(0, &bindings, &[]);
        pass.dispatch_workgroups(groups[0] as u32, groups[1] as u32, 1);
    }

    /// Runs the pending writes and the commands, and waits for them.
    pub fn run(&self, commands: CommandEncoder) -> Result<(), Fallback> {
        self.queue.submit([commands.finish()]);
        self.wait()
    }

    fn wait(&self) -> Result<(), Fallback> {
        self.check()?;
        let wait = wgpu::PollType::Wait { submission_index: None, timeout: Some(self.timeout) };
        self.device.poll(wait).map_err(Fallback::lost)?;
        self.check()
    }

    /// Runs the commands, and then copies the start of `source` through `readback` to `target`.
    pub fn download(
        &self,
        mut commands: CommandEncoder,
        source: &Buffer,
        readback: &Buffer,
        target: &mut [u8],
    ) -> Result<(), Fallback> {
        let bytes = target.len() as u64;
        commands.copy_buffer_to_buffer(source, 0, readback, 0, bytes);
        self.queue.submit([commands.finish()]);
        let (sender, mapped) = mpsc::sync_channel(1);
        readback.map_async(wgpu::MapMode::Read, ..bytes, move |result| {
            // The receiver is dropped after a timeout.
            let _ = sender.send(result);
        });
        self.wait()?;
        mapped.recv_timeout(self.timeout).map_err(Fallback::lost)?.map_err(Fallback::lost)?;
        target.copy_from_slice(&readback.get_mapped_range(..bytes).map_err(Fallback::lost)?);
        readback.unmap();
        Ok(())
    }
}
