export function download(name: string, parts: BlobPart[]): void {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  // The browser opens the URL after the click has returned.
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}
