//! Private files and folders on Windows. Their access control list inherits nothing from their parent.

use std::ffi::c_void;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::windows::io::{AsRawHandle as _, FromRawHandle as _, HandleOrInvalid, OwnedHandle};
use std::path::Path;
use std::ptr::null_mut;

use tempfile::TempDir;
use windows_sys::Win32::Foundation::LocalFree;
use windows_sys::Win32::Security::Authorization::{
    ConvertSidToStringSidW, ConvertStringSecurityDescriptorToSecurityDescriptorW, GetNamedSecurityInfoW,
    SDDL_REVISION_1, SE_FILE_OBJECT,
};
use windows_sys::Win32::Security::{
    DACL_SECURITY_INFORMATION, GetTokenInformation, OWNER_SECURITY_INFORMATION, PSID, SECURITY_ATTRIBUTES,
    SetFileSecurityW, TOKEN_QUERY, TOKEN_USER, TokenUser,
};
use windows_sys::Win32::Storage::FileSystem::{
    CreateDirectoryW, CreateFileW, FILE_ATTRIBUTE_NORMAL, FILE_SHARE_DELETE, FILE_SHARE_READ,
    FILE_SHARE_WRITE, OPEN_ALWAYS,
};
use windows_sys::Win32::System::Threading::{GetCurrentProcess, OpenProcessToken};

use super::call::{check, long_path, wide};

/// Memory that a function of the system has allocated for its result.
#[derive(Default)]
struct SystemBuffer(*mut c_void);

impl Drop for SystemBuffer {
    fn drop(&mut self) {
        // SAFETY: the pointer is null or from `LocalAlloc`, and this is its only owner.
        unsafe { LocalFree(self.0) };
    }
}

/// Returns a text such as `S-1-5-18`.
///
/// # Safety
/// `sid` must point to a security identifier.
unsafe fn sid_text(sid: PSID) -> io::Result<String> {
    let mut text = SystemBuffer::default();
    // SAFETY: after a success, the buffer contains UTF-16 with a final zero.
    unsafe {
        check(ConvertSidToStringSidW(sid, (&raw mut text.0).cast()))?;
        let units = (0..).map(|index| *text.0.cast::<u16>().add(index)).take_while(|unit| *unit != 0);
        Ok(String::from_utf16_lossy(&units.collect::<Vec<_>>()))
    }
}

fn current_user() -> io::Result<String> {
    let mut token = null_mut();
    // The identifier follows the structure, and has at most 68 bytes.
    let mut buffer = [TOKEN_USER::default(); 8];
    let len = size_of_val(&buffer) as u32;
    // SAFETY: the handle has no other owner, and the buffer has the stated length.
    unsafe {
        check(OpenProcessToken(GetCurrentProcess(), TOKEN_QUERY, &mut token))?;
        let token = OwnedHandle::from_raw_handle(token);
        check(GetTokenInformation(
            token.as_raw_handle(),
            TokenUser,
            buffer.as_mut_ptr().cast(),
            len,
            &mut 0,
        ))?;
        sid_text(buffer[0].User.Sid)
    }
}

/// Calls `create` with attributes that give access only to this user, the system and the administrators.
pub(super) fn with_attributes<T>(
    create: impl FnOnce(*mut SECURITY_ATTRIBUTES) -> io::Result<T>,
) -> io::Result<T> {
    let user = current_user()?;
    let rules = wide(format!("O:{user}D:P(A;OICI;FA;;;{user})(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)"));
    let mut descriptor = SystemBuffer::default();
    // SAFETY: the text ends with a zero, and the last result is optional.
    check(unsafe {
        ConvertStringSecurityDescriptorToSecurityDescriptorW(
            rules.as_ptr(),
            SDDL_REVISION_1,
            &mut descriptor.0,
            null_mut(),
        )
    })?;
    create(&mut SECURITY_ATTRIBUTES {
        nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
        lpSecurityDescriptor: descriptor.0,
        bInheritHandle: 0,
    })
}

/// Creates a missing file first, because the standard library cannot pass security attributes.
pub fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let name = long_path(path)?;
    let sharing = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: the name ends with a zero, the attributes are valid, and the handle has no other owner.
    with_attributes(|attributes| unsafe {
        let handle = CreateFileW(
            name.as_ptr(),
            0,
            sharing,
            attributes,
            OPEN_ALWAYS,
            FILE_ATTRIBUTE_NORMAL,
            null_mut(),
        );
        OwnedHandle::try_from(HandleOrInvalid::from_raw_handle(handle))
            .map_err(|_| io::Error::last_os_error())
    })?;
    options.open(path)
}

/// Changes nothing, because the file inherits the permissions of its folder.
pub fn restrict(options: &mut OpenOptions) -> &mut OpenOptions {
    options
}

fn create_dir(path: &Path) -> io::Result<()> {
    let name = long_path(path)?;
    // SAFETY: the name ends with a zero, and the attributes are valid.
    with_attributes(|attributes| check(unsafe { CreateDirectoryW(name.as_ptr(), attributes) }))
}

/// All later files in the folder inherit its permissions.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    create_dir(path).or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })
}

/// Creates a private folder with a random name.
pub fn temp_dir_in(parent: &Path, prefix: &str) -> io::Result<TempDir> {
    let folder = TempDir::with_prefix_in(prefix, parent)?;
    // The library cannot pass security attributes either.
    std::fs::remove_dir(folder.path())?;
    create_dir(folder.path())?;
    Ok(folder)
}

/// Returns the security descriptor of a file, and its owner, which is null or points into it.
fn read_descriptor(path: &Path) -> io::Result<(SystemBuffer, PSID)> {
    let name = long_path(path)?;
    let parts = OWNER_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION;
    let mut owner = null_mut();
    let mut descriptor = SystemBuffer::default();
    // SAFETY: the name ends with a zero, and the omitted results are optional.
    let code = unsafe {
        GetNamedSecurityInfoW(
            name.as_ptr(),
            SE_FILE_OBJECT,
            parts,
            &mut owner,
            null_mut(),
            null_mut(),
            null_mut(),
            &mut descriptor.0,
        )
    };
    if code == 0 { Ok((descriptor, owner)) } else { Err(io::Error::from_raw_os_error(code.cast_signed())) }
}

/// Compares the owner of the folder with the user of this process.
pub fn is_own(folder: &Path) -> io::Result<bool> {
    let (_descriptor, owner) = read_descriptor(folder)?;
    // SAFETY: the descriptor still exists.
    Ok(!owner.is_null() && unsafe { sid_text(owner) }? == current_user()?)
}

/// Copies the access control list.
pub fn copy_permissions(from: &Path, to: &Path) -> io::Result<()> {
    let (descriptor, _) = read_descriptor(from)?;
    let name = long_path(to)?;
    // SAFETY: the name ends with a zero, and the descriptor is valid.
    check(unsafe { SetFileSecurityW(name.as_ptr(), DACL_SECURITY_INFORMATION, descriptor.0) })
}
