// Pictures as the input of models.

/**
 * Returns a JPEG, PNG or WebP file as a data URL, which a model for pictures accepts in place of a text:
 * `photos.search(picture(await readFile("cat.jpg")))`.
 */
export function picture(file: Uint8Array): string {
  return `data:image/*;base64,${(file as Uint8Array & { toBase64(): string }).toBase64()}`;
}
