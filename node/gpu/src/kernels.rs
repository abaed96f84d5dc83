//! The compiled shaders, and the choice of the one that scans a page.

use wgpu::{ComputePipeline, CooperativeScalarType, Features};

/// The source code of the kernels.
#[derive(Clone, Copy)]
pub(crate) struct Shaders<'a> {
    pub packed: &'a str,
    pub matrix: &'a str,
    pub select: &'a str,
    /// Returns the features that `matrix` needs, if the device can run it.
    pub matrix_features: fn(&wgpu::Adapter) -> Option<Features>,
}

pub(crate) const SHADERS: Shaders<'static> = Shaders {
    packed: include_str!("shaders/packed.wgsl"),
    matrix: include_str!("shaders/matrix.wgsl"),
    select: include_str!("shaders/select.wgsl"),
    matrix_features,
};

/// Rows per workgroup of `packed.wgsl`. The other tiles divide it.
pub(crate) const TILE_ROWS: usize = 256;
pub(crate) const MATRIX_WORKGROUP_BYTES: u32 = 32 << 10;

/// The constants of `matrix.wgsl`. Each pair is for queries and for rows.
#[derive(Clone, Copy)]
pub(crate) struct MatrixTile {
    subgroups: [usize; 2],
    blocks: [usize; 2],
    step: usize,
}

/// A few queries are limited by the memory, and need many small workgroups. Many need large tiles.
pub(crate) const MATRIX_TILES: [MatrixTile; 2] = [
    MatrixTile { subgroups: [1, 2], blocks: [2, 4], step: 2 },
    MatrixTile { subgroups: [2, 2], blocks: [4, 4], step: 2 },
];

impl MatrixTile {
    pub fn source(&self, shaders: Shaders<'_>) -> String {
        let constants = [
            ("QUERY_SUBGROUPS", self.subgroups[0]),
            ("ROW_SUBGROUPS", self.subgroups[1]),
            ("QUERY_BLOCKS", self.blocks[0]),
            ("ROW_BLOCKS", self.blocks[1]),
            ("STEP", self.step),
        ];
        source(shaders.matrix, &constants)
    }
}

fn source(shader: &str, constants: &[(&str, usize)]) -> String {
    let constants: Vec<_> =
        constants.iter().map(|(name, value)| format!("const {name} = {value}u;\n")).collect();
    [shader, &constants.concat(), include_str!("shaders/job.wgsl")].concat()
}

fn matrix_features(adapter: &wgpu::Adapter) -> Option<Features> {
    let features = Features::EXPERIMENTAL_COOPERATIVE_MATRIX | Features::SHADER_F16;
    let info = adapter.get_info();
    let has_shape = adapter.cooperative_matrix_properties().iter().any(|shape| {
        [shape.m_size, shape.n_size, shape.k_size] == [16; 3]
            && shape.ab_type == CooperativeScalarType::F16
            && shape.cr_type == CooperativeScalarType::F32
    });
    let is_supported = has_shape
        && adapter.features().contains(features)
        && [info.subgroup_min_size, info.subgroup_max_size] == [32; 2]
        && adapter.limits().max_compute_workgroup_storage_size >= MATRIX_WORKGROUP_BYTES;
    is_supported.then_some(features)
}

/// A kernel that finds the lowest key of each group of rows, with the size of its tile.
#[derive(Debug)]
pub(crate) struct ScanKernel {
    pub pipeline: ComputePipeline,
    pub queries: usize,
    pub rows: usize,
}

#[derive(Debug)]
pub(crate) struct Kernels {
    /// The bindings of `job.wgsl`.
    pub layout: wgpu::BindGroupLayout,
    /// By their number of queries, ascending. The first one has one query.
    pub scans: Vec<ScanKernel>,
    pub select_groups: ComputePipeline,
    pub refine: ComputePipeline,
    pub select_rows: ComputePipeline,
}

impl Kernels {
    pub fn compile(device: &wgpu::Device, shaders: Shaders<'_>) -> Kernels {
        let layout = bindings(device);
        let pipeline_layout = device.create_pipeline_layout(&wgpu::PipelineLayoutDescriptor {
            bind_group_layouts: &[Some(&layout)],
            ..Default::default()
        });
        let compile = |module: &wgpu::ShaderModule, entry: &str| {
            device.create_compute_pipeline(&wgpu::ComputePipelineDescriptor {
                label: Some(entry),
                layout: Some(&pipeline_layout),
                module,
                entry_point: Some(entry),
                // The kernels write their tiles before they read them.
                compilation_options: wgpu::PipelineCompilationOptions {
                    constants: &[],
                    zero_initialize_workgroup_memory: false,
                },
                cache: None,
            })
        };
        let lone = module(device, source(shaders.packed, &[("QUERIES", 1)]));
        let mut scans = vec![ScanKernel { pipeline: compile(&lone, "scan"), queries: 1, rows: TILE_ROWS }];
        let few = module(device, source(shaders.packed, &[("QUERIES", 8)]));
        scans.push(ScanKernel { pipeline: compile(&few, "scan"), queries: 8, rows: TILE_ROWS });
        // The driver requests this feature only together with the matrix units.
        for tile in MATRIX_TILES.iter().filter(|_| device.features().contains(Features::SHADER_F16)) {
            let [queries, rows] = [0, 1].map(|side| 16 * tile.subgroups[side] * tile.blocks[side]);
            let pipeline = compile(&module(device, tile.source(shaders)), "scan");
            scans.push(ScanKernel { pipeline, queries, rows });
        }
        let select = module(device, source(shaders.select, &[]));
        Kernels {
            scans,
            select_groups: compile(&select, "groups"),
            refine: compile(&lone, "refine"),
            select_rows: compile(&select, "rows"),
            layout,
        }
    }

    /// Returns the smallest kernel that reads the rows once for this number of queries, or else the largest.
    pub fn scan_for(&self, queries: usize) -> &ScanKernel {
        let fitting = self.scans.iter().position(|scan| queries <= scan.queries);
        &self.scans[fitting.unwrap_or(self.scans.len() - 1)]
    }
}

fn bindings(device: &wgpu::Device) -> wgpu::BindGroupLayout {
    let entries =
        (0..).zip([true, true, false, false]).map(|(binding, read_only)| wgpu::BindGroupLayoutEntry {
            binding,
            visibility: wgpu::ShaderStages::COMPUTE,
            ty: wgpu::BindingType::Buffer {
                ty: wgpu::BufferBindingType::Storage { read_only },
                has_dynamic_offset: false,
                min_binding_size: None,
            },
            count: None,
        });
    let entries: Vec<_> = entries.collect();
    device.create_bind_group_layout(&wgpu::BindGroupLayoutDescriptor { label: None, entries: &entries })
}

fn module(device: &wgpu::Device, source: String) -> wgpu::ShaderModule {
    let descriptor =
        wgpu::ShaderModuleDescriptor { label: None, source: wgpu::ShaderSource::Wgsl(source.into()) };
    // SAFETY: the shaders are part of this crate. Their loops and positions depend only on the sizes in a
    // job, for which `JobSizes` reserves the buffers, and on counts that they limit to these sizes.
    unsafe { device.create_shader_module_trusted(descriptor, wgpu::ShaderRuntimeChecks::unchecked()) }
}

/// Returns the permission to request cooperative matrices.
pub(crate) fn experimental_features() -> wgpu::ExperimentalFeatures {
    // SAFETY: wgpu validates cooperative matrices incompletely. `matrix.wgsl` uses only the shape that
    // `matrix_features` has found, in uniform control flow and within its own arrays.
    unsafe { wgpu::ExperimentalFeatures::enabled() }
}
