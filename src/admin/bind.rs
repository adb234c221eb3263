//! Creates the listeners of the admin server: a TCP address and a Unix socket.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use socket2::{Domain, SockAddr, Socket, Type};

/// Only the daemon's user and group may connect, because changes over the socket need no token.
const SOCKET_MODE: u32 = 0o660;
/// For a new folder of the socket. The socket has permissions of its own.
const FOLDER_MODE: u32 = 0o755;
/// The length of the kernel's queue of new connections.
const BACKLOG: i32 = 64;

/// Why the admin server cannot listen. The folder of the socket may have been created.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process listens there.
    #[error("`admin.listen`: port {} of {} is in use", .0.port(), .0.ip())]
    AddressInUse(SocketAddr),
    /// The address is not configured on any interface.
    #[error("`admin.listen`: this host does not have the address {}", .0.ip())]
    NoSuchAddress(SocketAddr),
    /// Low ports need a capability.
    #[error("`admin.listen`: no permission for port {}", .0.port())]
    PortForbidden(SocketAddr),
    /// Another error of the TCP listener.
    #[error("`admin.listen`: cannot listen on {0}: {1}")]
    Tcp(SocketAddr, #[source] io::Error),
    /// Another daemon uses the socket. This is a reason for a warning only.
    #[error("`admin.socket`: another daemon listens on `{}`", .0.display())]
    SocketInUse(PathBuf),
    /// Another kind of file has this path. It stays as it is.
    #[error("`admin.socket`: `{}` exists and is not a socket", .0.display())]
    NotASocket(PathBuf),
    /// The kernel limits the length.
    #[error("`admin.socket`: the path `{}` is too long for a socket", .0.display())]
    PathTooLong(PathBuf),
    /// Another error of the socket or its folder.
    #[error("`admin.socket`: cannot listen on `{}`: {source}", .path.display())]
    Socket {
        /// The path of the socket.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
}

impl BindError {
    /// What the operator can do.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::AddressInUse(_) => "stop the process that uses this port, or set another `admin.listen`",
            Self::NoSuchAddress(_) => "use `127.0.0.1:7781`, or an address that `ip addr` shows",
            Self::PortForbidden(_) => "use port 1024 or higher",
            Self::Tcp(..) => "set another `admin.listen`, or `\"\"` for none",
            Self::SocketInUse(_) => "two nodes on one host need different `admin.socket` paths",
            Self::NotASocket(_) => "remove the file, or set another `admin.socket`",
            Self::PathTooLong(_) => "the path of a socket has at most 107 bytes",
            Self::Socket { .. } => "set an `admin.socket` in a writable folder, or `\"\"` for none",
        }
    }
}

/// Listens on a TCP address. The listener does not block.
pub fn bind_tcp(address: SocketAddr) -> Result<TcpListener, BindError> {
    let listener = TcpListener::bind(address).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => BindError::AddressInUse(address),
        io::ErrorKind::AddrNotAvailable => BindError::NoSuchAddress(address),
        io::ErrorKind::PermissionDenied => BindError::PortForbidden(address),
        _ => BindError::Tcp(address, error),
    })?;
    listener.set_nonblocking(true).map_err(|error| BindError::Tcp(address, error))?;
    Ok(listener)
}

/// A listening Unix socket. Its file is removed on drop.
#[derive(Debug)]
pub struct SocketListener {
    listener: UnixListener,
    removal: SocketRemoval,
}

impl AsFd for SocketListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl SocketListener {
    /// Continues the listener that an old daemon has opened with [`bind_socket`]. Fails if its file is gone.
    pub fn inherit(listener: UnixListener, path: &Path, owner: Option<(u32, u32)>) -> io::Result<Self> {
        let file = fs::symlink_metadata(path)?;
        if let Some((user, group)) = owner.filter(|_| file.file_type().is_socket()) {
            std::os::unix::fs::lchown(path, Some(user), Some(group))?;
        }
        Ok(Self {
            listener,
            removal: SocketRemoval { path: path.to_owned(), identity: (file.dev(), file.ino()) },
        })
    }

    /// The listener, and the value that removes its file on drop.
    pub(super) fn into_parts(self) -> (UnixListener, SocketRemoval) {
        (self.listener, self.removal)
    }
}

/// Removes the file of a socket on drop, unless another daemon has inherited the listener.
#[derive(Debug)]
pub(super) struct SocketRemoval {
    path: PathBuf,
    /// Device and inode. By now, the path may belong to the socket of another daemon.
    identity: (u64, u64),
}

impl Drop for SocketRemoval {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|file| (file.dev(), file.ino()) == self.identity)
            && !is_in_use(&self.path)
        {
            // If this fails, the next start replaces the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Listens on a Unix socket. Creates its folder, and replaces a socket on which no process listens. `owner` is the user and
/// group of the server, if it changes them after this.
pub fn bind_socket(path: &Path, owner: Option<(u32, u32)>) -> Result<SocketListener, BindError> {
    let failed = |error| BindError::Socket { path: path.to_owned(), source: error };
    let folder = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let own = |path: &Path| owner.map_or(Ok(()), |(user, group)| chown(path, Some(user), Some(group)));
    if !folder.exists() {
        let create = fs::DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(folder);
        // Otherwise the server could not remove the socket's file.
        create.and_then(|()| own(folder)).map_err(failed)?;
    }
    if SockAddr::unix(path).is_err() {
        return Err(BindError::PathTooLong(path.to_owned()));
    }
    match fs::symlink_metadata(path) {
        Ok(file) if !file.file_type().is_socket() => return Err(BindError::NotASocket(path.to_owned())),
        Ok(_) if is_in_use(path) => return Err(BindError::SocketInUse(path.to_owned())),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }

    // Created under a temporary name and then renamed, so that clients always find a socket with the right
    // permissions. The name is short, because the path may have the maximum length.
    let temporary = folder.join(format!("~{}", std::process::id()));
    let bound = listen(&temporary).and_then(|listener| {
        own(&temporary)?;
        let file = fs::symlink_metadata(&temporary)?;
        fs::rename(&temporary, path)?;
        let removal = SocketRemoval { path: path.to_owned(), identity: (file.dev(), file.ino()) };
        Ok(SocketListener { listener, removal })
    });
    bound.map_err(|error| {
        let _ = fs::remove_file(&temporary);
        failed(error)
    })
}

/// Sets the permissions before `listen`, so that no other user can connect in between.
fn listen(path: &Path) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    fs::set_permissions(path, fs::Permissions::from_mode(SOCKET_MODE))?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Whether a process listens on the socket. Does not block, even if that process hangs. A socket without permission
/// to connect counts as in use.
fn is_in_use(path: &Path) -> bool {
    let connected = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)
        .and_then(|socket| socket.connect(&SockAddr::unix(path)?));
    match connected {
        Ok(()) => true,
        Err(error) => !matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    /// A temporary folder, removed on drop.
    struct Folder(PathBuf);

    impl Folder {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("chinthe-bind-{name}-{}", std::process::id()));
            fs::create_dir_all(&path).expect("a temporary folder can be created");
            Self(path)
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn a_socket_gets_its_folder_and_its_mode_and_is_removed_with_its_listener() {
        let folder = Folder::new("mode");
        let path = folder.0.join("run/chinthe/admin.sock");
        let bound = bind_socket(&path, None).expect("the path is free");
        let file = fs::symlink_metadata(&path).expect("the socket exists");
        assert!(file.file_type().is_socket());
        assert_eq!(file.mode() & 0o777, SOCKET_MODE);
        assert!(UnixStream::connect(&path).is_ok());
        let files = fs::read_dir(path.parent().expect("it has a folder")).expect("it can be read").count();
        assert_eq!(files, 1, "the temporary name is gone");
        drop(bound);
        assert!(fs::symlink_metadata(&path).is_err());
    }

    #[test]
    fn a_socket_without_a_listener_is_replaced() {
        let folder = Folder::new("stale");
        let path = folder.0.join("admin.sock");
        // Closed but not removed, as after `kill -9`.
        drop(UnixListener::bind(&path).expect("the path is free"));
        let _bound = bind_socket(&path, None).expect("no process listens there");
        assert!(UnixStream::connect(&path).is_ok());
    }

    #[test]
    fn the_socket_of_a_running_daemon_is_refused_and_keeps_working() {
        let folder = Folder::new("live");
        let path = folder.0.join("admin.sock");
        let first = bind_socket(&path, None).expect("the path is free");
        let error = bind_socket(&path, None).expect_err("the first listens there");
        assert!(matches!(error, BindError::SocketInUse(_)), "{error}");
        assert!(UnixStream::connect(&path).is_ok());
        drop(first);
        assert!(fs::symlink_metadata(&path).is_err());
    }

    #[test]
    fn a_listener_does_not_remove_a_socket_that_replaced_its_own() {
        let folder = Folder::new("other");
        let path = folder.0.join("admin.sock");
        let bound = bind_socket(&path, None).expect("the path is free");
        fs::remove_file(&path).expect("the socket exists");
        let _other = UnixListener::bind(&path).expect("the path is free");
        drop(bound);
        assert!(fs::symlink_metadata(&path).is_ok());
    }

    #[test]
    fn a_file_that_is_not_a_socket_is_refused_and_kept() {
        let folder = Folder::new("file");
        let path = folder.0.join("admin.sock");
        fs::write(&path, "precious").expect("it can be written");
        let error = bind_socket(&path, None).expect_err("a file has this path");
        assert!(matches!(error, BindError::NotASocket(_)), "{error}");
        assert_eq!(fs::read_to_string(&path).expect("the file exists"), "precious");
    }

    #[test]
    fn a_path_that_is_too_long_has_its_own_error() {
        let folder = Folder::new("long");
        let error = bind_socket(&folder.0.join("x".repeat(120)), None).expect_err("it is too long");
        assert!(matches!(error, BindError::PathTooLong(_)), "{error}");
    }

    #[test]
    fn a_port_in_use_is_an_error_with_a_hint() {
        let first = bind_tcp("127.0.0.1:0".parse().expect("an address")).expect("a free port");
        let address = first.local_addr().expect("it is bound");
        let error = bind_tcp(address).expect_err("the first listens there");
        assert_eq!(
            error.to_string(),
            format!("`admin.listen`: port {} of 127.0.0.1 is in use", address.port())
        );
        assert!(error.hint().contains("admin.listen"));
    }

    #[test]
    fn an_address_of_another_host_has_its_own_error() {
        let address = "192.0.2.1:7781".parse().expect("an address");
        let error = bind_tcp(address).expect_err("this host does not have it");
        assert!(matches!(error, BindError::NoSuchAddress(_)), "{error}");
    }
}
