// The files that the user drops, with the contents of folders.

import { useLayoutEffect, useState } from "preact/hooks";

const FILES_MAX = 10_000;

/** Accepts files in the whole window, because the browser opens a file that misses its target. */
export function useFileDrop(onDrop: (transfer: DataTransfer) => void): boolean {
  const [isDragging, setDragging] = useState(false);
  useLayoutEffect(() => {
    const controller = new AbortController();
    for (const type of ["dragover", "dragleave", "drop"] as const) {
      addEventListener(type, onDrag, { signal: controller.signal });
    }
    return () => controller.abort();
  });

  function onDrag(event: DragEvent) {
    if (event.dataTransfer?.types.includes("Files")) {
      event.preventDefault();
      setDragging(event.type === "dragover");
      if (event.type === "drop") {
        onDrop(event.dataTransfer);
      }
    }
  }

  return isDragging;
}

/** The name of a file in a folder is its path, which starts with the name of the dropped folder. */
export async function listFiles(transfer: DataTransfer): Promise<File[]> {
  // The browser empties the transfer at the end of the event.
  const items = Array.from(transfer.items, (item) => ({
    entry: item.webkitGetAsEntry(),
    file: item.getAsFile(),
  }));
  const files: File[] = [];
  for (const { entry, file } of items) {
    if (entry?.isDirectory) {
      await addFolder(entry as FileSystemDirectoryEntry, files);
    } else if (file) {
      files.push(file);
    }
  }
  if (files.length === 0) {
    throw new Error("The folder contains no files.");
  }
  return files.sort((a, b) => a.name.localeCompare(b.name));
}

/** Omits hidden files and folders, such as `.env` and `.git`. */
async function addFolder(folder: FileSystemDirectoryEntry, files: File[]): Promise<void> {
  const reader = folder.createReader();
  let entries: FileSystemEntry[];
  do {
    entries = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    for (const entry of entries.filter(({ name }) => !name.startsWith("."))) {
      if (entry.isDirectory) {
        await addFolder(entry as FileSystemDirectoryEntry, files);
      } else if (files.length < FILES_MAX) {
        const file = await new Promise<File>((resolve, reject) =>
          (entry as FileSystemFileEntry).file(resolve, reject),
        );
        files.push(new File([file], entry.fullPath.slice(1), { lastModified: file.lastModified }));
      } else {
        throw new Error(`The folder has more than ${FILES_MAX} files. Use \`flotilla ingest\` for it.`);
      }
    }
  } while (entries.length > 0);
}
