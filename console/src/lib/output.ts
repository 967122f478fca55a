// A file that the console writes piece by piece.
//
// A small file is an ordinary download. A large one goes straight to a file that the user picks, if the browser
// allows that. Otherwise the pieces go to the browser's storage on disk, and are downloaded from there.

import { download } from "./bytes";
import { Spool } from "./spool";

const HELD_LENGTH_MAX = 32 << 20;
/** The time that the browser gets to copy a spool, because a page cannot see the end of a download. */
const DOWNLOAD_MS = 30 * 60_000;

declare global {
  interface Window {
    showSaveFilePicker?: (options: { suggestedName: string }) => Promise<FileSystemFileHandle>;
  }
}

export class OutputFile {
  private spool?: Spool;
  /** The text that is not on disk yet, and its length. */
  private pieces: string[] = [];
  private length = 0;
  private stream?: FileSystemWritableFileStream;

  /** `clicked` waits for a click of the user, without which a browser opens no file picker. */
  constructor(
    private readonly name: string,
    private readonly clicked: () => Promise<void>,
  ) {}

  async write(text: string): Promise<void> {
    if (this.stream) return this.stream.write(text);
    this.pieces.push(text);
    this.length += text.length;
    if (this.length <= HELD_LENGTH_MAX) return;
    const held = new Blob(this.pieces.splice(0));
    this.length = 0;
    if (!window.showSaveFilePicker) {
      this.spool ??= await Spool.open();
      return this.spool.add(held);
    }
    const file = await this.pick(window.showSaveFilePicker.bind(window));
    this.stream = await file.createWritable();
    await this.stream.write(held);
  }

  /** Asks again if the user cancels the picker, because the text so far would be lost. */
  private async pick(showPicker: NonNullable<Window["showSaveFilePicker"]>): Promise<FileSystemFileHandle> {
    for (;;) {
      await this.clicked();
      try {
        return await showPicker({ suggestedName: this.name });
      } catch (error) {
        if (!(error instanceof DOMException && error.name === "AbortError")) throw error;
      }
    }
  }

  async save(): Promise<void> {
    if (this.stream) return this.stream.close();
    const spooled = (await this.spool?.pieces()) ?? [];
    download(this.name, new Blob([...spooled, ...this.pieces.splice(0)]));
    setTimeout(() => this.spool?.delete(), DOWNLOAD_MS);
  }

  async discard(): Promise<void> {
    this.spool?.delete();
    await this.stream?.abort();
  }
}
