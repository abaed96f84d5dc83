//! The simulator implements some functions of the C library itself (`src/system_calls.rs`). Crates that look
//! up a function by name at run time find this implementation only if the linker exports it.

fn main() {
    for name in ["getrandom", "getentropy", "clock_gettime", "syscall"] {
        println!("cargo:rustc-link-arg-bin=sim=-Wl,--export-dynamic-symbol={name}");
    }
}
