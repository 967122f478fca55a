// A file that the console writes piece by piece.
//
// A small file is an ordinary download. A large one goes straight to a file that the user picks, if the browser
// allows that. Otherwise the pieces wait as blobs, which the browser holds outside the page's memory.

import { download } from "./bytes";

const DOWNLOAD_BYTES_MAX = 32 << 20;

declare global {
  interface Window {
    showSaveFilePicker?: (options: { suggestedName: string }) => Promise<FileSystemFileHandle>;
  }
}

export class OutputFile {
  private pieces: Blob[] = [];
  private bytes = 0;
  private stream?: FileSystemWritableFileStream;

  /** `clicked` waits for a click of the user, without which a browser opens no file picker. */
  constructor(
    private readonly name: string,
    private readonly clicked: () => Promise<void>,
  ) {}

  async write(text: string): Promise<void> {
    if (this.stream) return this.stream.write(text);
    const piece = new Blob([text]);
    // A browser that has no room for a blob reports that only to a reader.
    await piece
      .slice(-1)
      .text()
      .catch(() => {
        throw new Error("The browser has no room for this file. Export a shorter range, or use mainstem topic search.");
      });
    this.pieces.push(piece);
    this.bytes += piece.size;
    if (this.bytes <= DOWNLOAD_BYTES_MAX || !window.showSaveFilePicker) return;
    await this.clicked();
    const file = await window.showSaveFilePicker({ suggestedName: this.name });
    this.stream = await file.createWritable();
    await this.stream.write(new Blob(this.pieces.splice(0)));
  }

  async save(): Promise<void> {
    if (this.stream) await this.stream.close();
    else download(this.name, new Blob(this.pieces));
  }

  async discard(): Promise<void> {
    await this.stream?.abort();
  }
}
